"""Trains a decision tree with scikit-learn. The script was written for SageMaker, with its paths and variables:

cluster run --name iris --sagemaker --data train=iris.csv --requirements requirements.txt -- python train.py --max-depth 3
cluster deploy iris
"""

import argparse
import os

import joblib
import pandas as pd
from sklearn.model_selection import cross_val_score
from sklearn.tree import DecisionTreeClassifier


def model_fn(folder):
    """An endpoint of SageMaker calls this."""
    return joblib.load(os.path.join(folder, "model.joblib"))


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("--max-depth", type=int, default=2)
    parser.add_argument("--train", default=os.environ["SM_CHANNEL_TRAIN"])
    arguments = parser.parse_args()

    table = pd.read_csv(os.path.join(arguments.train, "iris.csv"))
    inputs, labels = table.drop(columns="species").to_numpy(), table["species"]
    tree = DecisionTreeClassifier(max_depth=arguments.max_depth, random_state=0)
    print(f"accuracy: {cross_val_score(tree, inputs, labels).mean():.3f}")
    joblib.dump(tree.fit(inputs, labels), "/opt/ml/model/model.joblib")
