from manyhands.tasks.layers.vocabulary import EmbeddingShare as EmbeddingShare  # SHIM
from manyhands.tasks.layers.vocabulary import Head as Head  # SHIM
from manyhands.tasks.layers.vocabulary import HeadShare as HeadShare  # SHIM
from manyhands.tasks.layers.vocabulary import TokenEmbedding as TokenEmbedding  # SHIM
from manyhands.tasks.next_token import next_token_of_shares as next_token_of_shares  # SHIM
