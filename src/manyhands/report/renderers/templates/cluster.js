"use strict";
// A simulated cluster in the page: plays what nodes do on any network, by the model of manyhands.clusters.simulated.
// What nodes do is recorded in operations.json, see clusters/simulated/operations.py. Times are in ns, sizes in bytes.

/** Events in the order of their times, and at the same time in the order in which they were planned. */
class Clock {
  now = 0;
  #heap = [];
  #planned = 0;

  at(time, action) {
    const heap = this.#heap, event = { time, number: this.#planned++, action };
    let place = heap.length;
    for (; place; place = (place - 1) >> 1) {
      const above = heap[(place - 1) >> 1];
      if (above.time <= time) break; // an earlier event with the same time stays first
      heap[place] = above;
    }
    heap[place] = event;
  }

  #pop() {
    const heap = this.#heap, first = heap[0], last = heap.pop();
    const before = (a, b) => a.time < b.time || (a.time === b.time && a.number < b.number);
    for (let place = 0; heap.length; ) {
      let below = 2 * place + 1;
      if (below + 1 < heap.length && before(heap[below + 1], heap[below])) below += 1;
      if (below >= heap.length || before(last, heap[below])) {
        heap[place] = last;
        break;
      }
      heap[place] = heap[below];
      place = below;
    }
    return first;
  }

  /** Carry out all events. */
  run() {
    while (this.#heap.length) {
      const event = this.#pop();
      this.now = event.time;
      event.action();
    }
  }
}

/** Hosts on one switch, with full-duplex interfaces. Messages pay the latency, then share bandwidth max-min fairly. */
class Network {
  #flows = new Set();
  #since = 0;
  #plan = 0;

  constructor(clock, bandwidth, latency) {
    Object.assign(this, { clock, bandwidth, latency }); // bytes/ns, ns
  }

  send(from, to, size, arrived) {
    this.clock.at(this.clock.now + this.latency, size ? () => this.#change(() => {
      this.#flows.add({ up: from, down: to, left: size, rate: 0, arrived });
    }) : arrived);
  }

  /** Let bytes travel until now, change the flows, and find the new rates when all changes at this time are made. */
  #change(action) {
    const { now } = this.clock;
    for (const flow of this.#flows) flow.left -= flow.rate * (now - this.#since);
    this.#since = now;
    action();
    const plan = ++this.#plan;
    this.clock.at(now, () => plan === this.#plan && this.#share(plan));
  }

  #share(plan) {
    const links = new Map(); // each interface sends and receives at full speed
    for (const flow of this.#flows) {
      flow.rate = 0;
      for (const link of (flow.links = [`up ${flow.up}`, `down ${flow.down}`])) {
        if (!links.has(link)) links.set(link, { free: this.bandwidth, flows: new Set() });
        links.get(link).flows.add(flow);
      }
    }
    while (links.size) { // the link with the smallest fair share is the bottleneck of its flows
      const share = Math.min(...Array.from(links.values(), (link) => link.free / link.flows.size));
      for (const [name, link] of links) {
        if (link.flows.size && link.free / link.flows.size <= share * (1 + 1e-12)) {
          for (const flow of link.flows) {
            flow.rate = share;
            for (const other of flow.links) {
              const shared = links.get(other);
              shared.free -= share;
              shared.flows.delete(flow);
            }
          }
        }
        if (!link.flows.size) links.delete(name);
      }
    }
    const end = this.clock.now + Math.min(...Array.from(this.#flows, (flow) => Math.max(0, flow.left / flow.rate)));
    if (this.#flows.size) this.clock.at(end, () => plan === this.#plan && this.#change(() => this.#deliver()));
  }

  #deliver() {
    for (const flow of this.#flows) {
      if (flow.left > flow.rate * 0.01) continue; // all that end within a hundredth of a nanosecond
      this.#flows.delete(flow);
      this.clock.at(this.clock.now, flow.arrived);
    }
  }
}

/**
 * Play programs, one for each node: lists of parts, which are lists of operations.
 *
 * `slow` has the factors of slow nodes by rank, and `backend` what messages cost. Returns `spans`, which are
 * [rank, kind, start, end, name]; `ends`, when each epoch or round ended; and `starts`, when the last node began a part.
 */
function play(programs, workers, { bandwidth, latency, slow = {} }, backend) {
  const clock = new Clock(), spans = [], ends = [], starts = [];
  const network = new Network(clock, bandwidth * backend.efficiency, latency + backend.latency);
  const inboxes = programs.map(() => []), channels = new Map(), waits = new Map(), times = new Map();
  const requests = new Map(), travelled = new Map(); // by rank: messages that a node has asked for; when the last came
  let arrivals = [], resting = [];
  const until = (time) => (resume) => clock.at(time, resume);
  const book = (rank, kind, start, end, name) => end > start && spans.push([rank, kind, start, end, name]);

  // ---- messages: a node that sends goes on at once; messages between two nodes keep their order

  function send(from, to, size) {
    const message = { from, size, sent: clock.now };
    if (backend.rendezvous) return arrive(to, message); // it travels when the receiver asks for it
    const channel = `${from} ${to}`, next = () => {
      const [first] = channels.get(channel);
      network.send(from, to, first.size, () => {
        channels.get(channel).shift();
        if (channels.get(channel).length) next();
        arrive(to, first);
      });
    };
    if (!channels.has(channel)) channels.set(channel, []);
    if (channels.get(channel).push(message) === 1) next();
  }

  function arrive(to, message) {
    const wait = waits.get(to)?.find((one) => one.fits(message));
    if (!wait) return inboxes[to].push(message);
    waits.get(to).splice(waits.get(to).indexOf(wait), 1);
    wait.resume(message);
  }

  /** The next message that fits: one that is here, or one that will come. */
  const next = (rank, fits) => (resume) => {
    const place = inboxes[rank].findIndex(fits);
    if (place >= 0) return resume(inboxes[rank].splice(place, 1)[0], true);
    if (!waits.has(rank)) waits.set(rank, []);
    waits.get(rank).push({ fits, resume });
  };

  function* receive(rank, fits) {
    const since = clock.now, message = yield next(rank, fits);
    book(rank, "waiting", since, Math.min(message.sent, clock.now), `for ${message.from}`);
    const start = Math.max(since, message.sent);
    if (backend.rendezvous) yield (resume) => network.send(message.from, rank, message.size, resume);
    book(rank, "exposed", start, clock.now, `from ${message.from}`);
    return message.from;
  }

  /** Let the next message from a node travel while this one goes on. */
  function ask(rank, source) {
    const asked = { source, here: false };
    if (!requests.has(rank)) requests.set(rank, []);
    requests.get(rank).push(asked);
    const arrive = (start) => {
      Object.assign(asked, { here: true, start, end: clock.now });
      asked.resume?.();
    };
    next(rank, ({ from }) => from === source)((message, here = false) => {
      const start = clock.now;
      if (backend.rendezvous) network.send(source, rank, message.size, () => arrive(start));
      else arrive(here ? clock.now : message.sent);
    });
  }

  function* receiveAsked(rank, asked) {
    const since = clock.now;
    if (!asked.here) yield (resume) => (asked.resume = resume);
    requests.get(rank).splice(requests.get(rank).indexOf(asked), 1);
    const start = Math.max(asked.start, travelled.get(rank) ?? 0), name = `from ${asked.source}`;
    book(rank, "hidden", start, Math.min(asked.end, since), name);
    book(rank, "waiting", since, start, `for ${asked.source}`);
    book(rank, "exposed", Math.max(start, since), asked.end, name);
    travelled.set(rank, Math.max(start, asked.end));
  }

  // ---- collective operations: they begin when the last worker is ready, or part by part during the backward pass

  function collective(size, how) {
    if (typeof how === "string" && TRIPS[how]) { // the parts overlap, so only the last one's latency shows
      return (workers - 1) * (TRIPS[how] * backend.ring + size / workers / (bandwidth * backend.efficiency));
    }
    const key = `${size} ${typeof how === "string" ? how : ""}`;
    if (!times.has(key)) {
      const delay = how === "native" ? backend.native : backend.ring;
      times.set(key, typeof how === "string"
        ? (how === "half" ? 1 : 2) * (workers - 1) * (latency + delay + size / workers / (bandwidth * backend.efficiency))
        : play(how.map((own) => [own]), workers, { bandwidth, latency },
          { ...backend, latency: delay, rendezvous: false }).end);
    }
    return times.get(key);
  }

  function average() {
    const all = arrivals, last = Math.max(...all.map((one) => one.ready)), how = all[0].how;
    arrivals = [];
    let end = 0;
    const travels = all[0].parcels.map(([size], number) => {
      const ready = Math.max(...all.map((one) => one.ready - one.parcels[number][1] * one.factor));
      const start = Math.max(ready, end), time = collective(size, how), behind = Math.max(0, last - start);
      end = start + time * backend.slowdown; // slower while the workers still compute
      if (end > last) end = Math.max(start, last) + time - behind / backend.slowdown;
      return [start, end];
    });
    const work = how === "native" ? backend.processor * (workers - 1) : 0;
    travels.at(-1)[1] = end = last + work + Math.max(0, end + (TRIPS[how] ?? 0) * latency - last);
    for (const { rank, ready, resume } of all) {
      book(rank, "waiting", ready, last, "for all");
      for (const [start, stop] of travels) {
        book(rank, "hidden", start, Math.min(stop, last), "all-reduce");
        book(rank, "exposed", Math.max(start, last), stop, "all-reduce");
      }
      clock.at(end, resume);
    }
  }

  // ---- nodes

  function* node(rank, program) {
    const factor = slow[rank] ?? 1, actual = new Map(); // who sent first, second, … now and when this was recorded
    for (const [part, operations] of program.entries()) {
      starts[part] = Math.max(starts[part] ?? 0, clock.now);
      for (const [what, first, second, third] of operations) {
        if (what === "compute") {
          const start = clock.now, end = start + first * factor;
          book(rank, { message: "exposed", compression: "compression", acting: "acting" }[second] ?? "compute", start, end, second);
          yield until(end);
        } else if (what === "send") send(rank, actual.get(first) ?? first, second);
        else if (what === "receive") {
          const known = actual.get(first) ?? first, any = second !== null;
          const asked = any ? undefined : requests.get(rank)?.find(({ source }) => source === known);
          if (asked) {
            yield* receiveAsked(rank, asked);
            continue;
          }
          const from = yield* receive(rank, any ? ({ size }) => size > 0 === second : (message) => message.from === known);
          if (any) actual.set(first, from);
        } else if (what === "ask") first.forEach((source) => ask(rank, actual.get(source) ?? source));
        else if (what === "mean") {
          const start = clock.now, ready = start + first * factor;
          book(rank, "compute", start, ready, "gradient");
          yield (resume) => {
            arrivals.push({ rank, ready, factor, parcels: second, how: third, resume });
            if (arrivals.length === workers) average();
          };
        } else {
          const since = clock.now;
          yield (resume) => resting.push(resume);
          book(rank, "waiting", since, clock.now, "for the end of the epoch or round");
        }
      }
    }
  }

  for (const [rank, program] of programs.entries()) {
    const process = node(rank, program), resume = (answer) => {
      const { value: wait, done } = process.next(answer);
      if (!done) wait(resume);
    };
    clock.at(0, () => resume());
  }
  clock.run();
  while (resting.length) { // all wait: an epoch or round is over
    ends.push(clock.now);
    const all = resting;
    resting = [];
    for (const resume of all) clock.at(clock.now, resume);
    clock.run();
  }
  return { spans, ends, starts, end: clock.now };
}

const TRIPS = { direct: 1, slices: 2 }; // of messages that go straight to their hosts
const MOST = 20_000; // operations that are played; the rest of a longer epoch goes on at the last pace
const SHOWN = 4; // steps, or the whole epoch if the nodes communicate later

/**
 * Play what was recorded for a number of workers. Returns the time of an `epoch` or round; `spans` until `end`, of which
 * the first few steps are to be `shown`; and `ends`, when each epoch or round ended, if they differ.
 */
function simulate(recorded, workers, conditions, backend) {
  const [first, cycle, steps] = recorded.steps ?? [0, 0, 0];
  const whole = cycle ? (steps - first) / cycle : 0;
  const parts = recorded.programs.map((program) => program.map((part) => part.map((number) => recorded.operations[number])));
  const length = recorded.nodes.reduce((sum, number) => sum + parts[number][1].length, 1);
  const copies = Math.min(Math.floor(whole), Math.max(4, Math.floor(MOST / length)));
  const programs = recorded.nodes.map((number) => {
    const [head, body, tail] = parts[number];
    return [head, ...Array(copies).fill(body), tail];
  });
  const { spans, ends, starts, end } = play(programs, workers, conditions, backend);
  if (!recorded.steps) return { spans, ends, end, epoch: end / (ends.length - 1), shown: ends[1] };
  const last = Math.min(copies, 2 * Math.ceil(copies / 4)); // steps can alternate between two lengths
  const pace = copies ? (starts[copies + 1] - starts[copies + 1 - last]) / last : 0;
  const few = Math.ceil(SHOWN / cycle), until = few <= copies ? starts[few] : end;
  const talks = spans.filter(([, kind]) => kind === "exposed" || kind === "hidden");
  const late = talks.length && talks.every(([, , start]) => start >= until);
  return { spans, ends: null, end, epoch: end + (whole - copies) * pace, shown: late ? end : until };
}
