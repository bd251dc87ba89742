"""Checks that the fast forest predictor matches scikit-learn's `predict` bit for bit. Unlike the other tests here,
this needs scikit-learn.
"""

import numpy
from sklearn import ensemble

from cohort.serving import forests


def outcome(predict, *arguments):
    try:
        predictions = predict(*arguments)
    except ValueError as error:
        return str(error)
    return predictions.dtype, predictions.shape, predictions.tolist()


rng = numpy.random.default_rng(0)
rows = rng.normal(size=(200, 4))
inputs = rng.normal(size=(256, 4))
for name in forests.CLASSIFIERS + forests.REGRESSORS:
    labels = rng.choice(["a", "bb", "c"], 200) if "Class" in name else rng.normal(size=200)
    model = getattr(ensemble, name)(10, min_samples_leaf=3, random_state=0).fit(rows, labels)
    assert forests.is_standard_forest(model)

    regular_inputs = [
        inputs,
        inputs[:1],
        inputs[::2].astype("float32"),
        inputs.astype(int),
        inputs > 0,
    ]
    unusual_inputs = [
        inputs[0],
        inputs[:0],
        inputs[:, :3],
        inputs * numpy.nan,
        inputs * 1e40,
        inputs.tolist(),
    ]
    for data in regular_inputs + unusual_inputs:
        assert outcome(forests.predict, model, data) == outcome(model.predict, data), (name, data)

    model.predict = lambda data: "replaced"
    assert forests.predict(model, inputs) == "replaced"

print("forests give the answers of scikit-learn")
