"""Federated LoRA on DistilGPT-2, with Shakespeare's speakers as clients: python examples/shakespeare_lora.py

The clients send only their adapters, 0.7 % of the weights. The result is an ordinary transformers model.
"""

import argparse
import json
import subprocess
import sys
from collections import Counter
from pathlib import Path

from transformers import AutoModelForCausalLM, AutoTokenizer

from manyhands import Lora, Specification, train
from manyhands.strategies import FedAvg
from manyhands.tasks.partition import Groups


def write_speeches(file, speakers):
    """One line of JSON for each speech of those who speak most often."""
    fetch = [sys.executable, "-m", "manyhands", "data", "fetch", "shakespeare", "--quiet"]
    folder = subprocess.check_output(fetch, text=True).strip()
    text = Path(folder, "tiny-shakespeare", "input.txt").read_text()
    speeches = [speech.split(":\n", 1) for speech in text.split("\n\n") if ":\n" in speech]
    chosen = dict(Counter(speaker for speaker, _ in speeches).most_common(speakers))
    rows = [{"speaker": speaker, "text": words} for speaker, words in speeches if speaker in chosen]
    file.write_text("".join(json.dumps(row) + "\n" for row in rows))


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--speakers", type=int, default=8)
    parser.add_argument("--rounds", type=int, default=10)
    parser.add_argument("--context", type=int, default=64, help="tokens in a sample")
    parser.add_argument("--out")
    args = parser.parse_args()
    write_speeches(Path("speeches.jsonl"), args.speakers)
    specification = Specification(
        task=f"speeches.jsonl/hf:distilbert/distilgpt2:groups=speaker,context={args.context}",
        lora=Lora(rank=8),
        strategy=FedAvg(local_steps=3),
        workers=args.speakers,
        partition=Groups(),
        rounds=args.rounds,
        batch_size=4,
        optimizer="adamw",
        lr=0.002,
        test_samples=8 * args.speakers,
    )
    run = train(specification, out=args.out)

    model, tokenizer = AutoModelForCausalLM.from_pretrained(run), AutoTokenizer.from_pretrained(run)
    tokens = model.generate(**tokenizer("My lord,", return_tensors="pt"), max_new_tokens=20, no_repeat_ngram_size=2)
    print(run, tokenizer.decode(tokens[0]), sep="\n")
