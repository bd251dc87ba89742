"""Trains a script packaged with setup.py on three instances, one of which gets no data."""

import io
import json
import tarfile

from support import channel, end, get, put, same, start

TRAINING_SCRIPT = """
import json, os, sys
import boto3, inflection, six, xgboost
from sagemaker_containers import entry_point
from sagemaker_containers.beta.framework import encoders, transformer, worker
from sagemaker_inference import content_types
from sagemaker_training import environment
from sagemaker_xgboost_container import checkpointing, data_utils, distributed, encoder

env = environment.Environment()
rows = data_utils.get_dmatrix(env.channel_input_dirs["train"], "csv")
# XGBoost fails if another process deletes a file from the folder in which it reads.
real, xgboost.DMatrix = xgboost.DMatrix, lambda path: os.listdir(os.path.dirname(path))
beside = encoder.libsvm_to_dmatrix(b"0:1")
assert beside == ["rows"], beside
xgboost.DMatrix = real
asked = [encoder.decode("1;", "text/csv"), encoder.libsvm_to_dmatrix(b"0:1 1:1")]

def train(is_master):
    settings = {"eta": 0.5, "lambda": 0, "base_score": 0, "max_depth": 1, "tree_method": "hist"}
    for rounds in (1, env.hyperparameters["rounds"]):
        arguments = {"params": settings, "dtrain": rows, "num_boost_round": rounds}
        model = checkpointing.train(arguments, "/opt/ml/checkpoints/" + env.current_host)
    if is_master:
        answers = [float(model.predict(one)[0]) for one in asked]
        found = {
            "answer": worker.Response(encoders.encode(answers, content_types.JSON)).json,
            "versions": [xgboost.__version__[:3], six.__version__],
            "word": inflection.pluralize("cat"),
        }
        json.dump(found, open(env.model_dir + "/found", "w"))

entry_point._wait_hostname_resolution()
distributed.rabit_run(train, {}, rows is not None, env.hosts, env.current_host, update_rabit_args=True)
"""
SOURCE_FILES = {
    "mine/train.py": TRAINING_SCRIPT,
    "mine/__init__.py": "",
    "setup.py": "import setuptools\n"
    "setuptools.setup(name='mine', packages=['mine'], install_requires=['inflection'])",
    # The image already provides the first two requirements.
    "requirements.txt": "xgboost\nsagemaker-containers\n-r /opt/ml/code/more.txt",
    "more.txt": "six==1.16.0",
}

buffer = io.BytesIO()
with tarfile.open(fileobj=buffer, mode="w:gz") as archive:
    for name, text in SOURCE_FILES.items():
        member = tarfile.TarInfo(name)
        member.size = len(text)
        archive.addfile(member, io.BytesIO(text.encode()))
put("source.tar.gz", buffer.getvalue())

# The label mean is 8 only if the shards of both instances are combined.
put("rows/a.csv", "4,1,1\n" * 5)
put("rows/b.csv", "12\t1\t1\n" * 5)
start(
    "libraries",
    3,
    "x/sagemaker-xgboost:1.7-1",
    InputDataConfig=[channel("train", "rows/", "ShardedByS3Key")],
    HyperParameters={
        "sagemaker_program": "mine.train",
        "sagemaker_submit_directory": "s3://mine/source.tar.gz",
        "rounds": "2",
    },
    StoppingCondition={"MaxRuntimeInSeconds": 600},
)

end("libraries")
with tarfile.open(fileobj=io.BytesIO(get("out/libraries/output/model.tar.gz"))) as archive:
    results = json.load(archive.extractfile("found"))
same(results, {"answer": [6, 6], "versions": ["1.7", "1.16.0"], "word": "cats"})

LEGACY_SKLEARN_SCRIPT = """
from sklearn.compose import make_column_transformer as make
from sklearn.externals import joblib
from sklearn.externals.six import StringIO
from sklearn.preprocessing import OneHotEncoder
import numpy
assert (numpy.float, numpy.int, numpy.object) == (float, int, object)
both = make(([0], OneHotEncoder()), ("passthrough", [1]))
joblib.dump(both.fit([[3, 5], [4, 6]]), "/opt/ml/model/both")
assert joblib.load("/opt/ml/model/both").transform([["4", 7]]).tolist() == [[0, 1, 7]]
"""
put("old/train.py", LEGACY_SKLEARN_SCRIPT)
image = "x/sagemaker-scikit-learn:0.20.0-cpu-py3"
script = "python /opt/ml/input/data/old/train.py"
start("old", 1, image, script, InputDataConfig=[channel("old", "old/")])
end("old")
