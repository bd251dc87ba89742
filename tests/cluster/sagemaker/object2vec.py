"""Object2Vec learns with the SDK, and answers in SageMaker's forms."""

import numpy
from networks import ask, deployed
from support import refused, same

rows = [{"in0": [a, 0], "in1": [b], "label": int(a == b)} for a in range(4) for b in range(4)] * 20
files, sizes = {"train/a": rows, "test/a": rows}, {"enc0_vocab_size": 4, "enc_dim": 32}
with deployed("object2vec", "test:accuracy", 0.99, files, **sizes) as send:
    found = ask(send, {"in0": [2, 0], "in1": [2]}, {"in0": [2, 0], "in1": [3]})
    same([it["scores"][1] > 0.5 for it in found], [True, False])
    # The padding for a longer neighbour changes nothing.
    alone, padded = ask(send, {"in1": [1]}), ask(send, {"in1": [1]}, {"in1": [0, 3, 2]})
    assert numpy.allclose(alone[0]["embeddings"], padded[0]["embeddings"], atol=1e-5)
    refused("instance 1: in0 has the token 4", ask, send, {"in0": [4]})
