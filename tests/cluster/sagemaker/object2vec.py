"""Tests that Object2Vec trains through the SDK and responds in SageMaker's formats."""

import numpy
from networks import predict_json, train_and_deploy
from support import refused, same

rows = [{"in0": [a, 0], "in1": [b], "label": int(a == b)} for a in range(4) for b in range(4)] * 20
files = {"train/a": rows, "test/a": rows[:16]}
hyperparameters = {"enc0_vocab_size": 4, "enc_dim": 32}
with train_and_deploy("object2vec", "test:accuracy", 0.99, files, **hyperparameters) as invoke:
    predictions = predict_json(invoke, {"in0": [2, 0], "in1": [2]}, {"in0": [2, 0], "in1": [3]})
    same([it["scores"][1] > 0.5 for it in predictions], [True, False])

    # Padding to the length of a longer sequence in the batch must not change the embedding.
    unpadded = predict_json(invoke, {"in1": [1]})
    padded = predict_json(invoke, {"in1": [1]}, {"in1": [0, 3, 2]})
    assert numpy.allclose(unpadded[0]["embeddings"], padded[0]["embeddings"], atol=1e-5)
    refused("instance 1: in0 has the token 4", predict_json, invoke, {"in0": [4]})
