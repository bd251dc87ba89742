import pytest

from cohort import boosting


@pytest.mark.parametrize(
    ("given", "words"),
    [
        ({"n_estimators": "5"}, "n_estimators .did you mean num_round"),
        ({"eta": "1.5"}, r"eta: found '1.5', expected float in \[0, 1\]"),
        ({"subsample": "0"}, "subsample"),
        ({"gamma": "nan"}, "gamma"),
        ({"max_depth": "2.5"}, "max_depth"),
        ({"eta": "0.1", "learning_rate": "0.2"}, "given twice"),
        ({"objective": "multi:softmax"}, "num_class"),
        ({"eval_metric": "auc,acuracy"}, "acuracy"),
        ({"monotone_constraints": "(2,0)"}, "monotone_constraints"),
        ({"interaction_constraints": "[1,2]"}, "interaction_constraints"),
    ],
)
def test_wrong_hyperparameters_are_refused(given, words):
    with pytest.raises(ValueError, match=words):
        boosting.check({"num_round": "1"} | given)


def test_parameters_that_only_the_library_knows_are_passed_on():
    given = {"num_round": "1", "default_direction": "left", "max_cat_to_onehot": "8"}
    assert boosting.check(given) == given


def test_the_metric_of_a_tuner_stops_the_training():
    given = {"num_round": "1", "reg_lambda": "2", "sagemaker_region": '"x"'}
    given |= {"eval_metric": "auc,error@0.7", "_tuning_objective_metric": "validation:auc"}
    found = boosting.check(given)
    assert (found["lambda"], "sagemaker_region" in found) == ("2", False)
    assert boosting.metrics_of(found) == ["error@0.7", "auc"]


@pytest.mark.parametrize(("metric", "best"), [("map@3-", 3), ("r2", 3), ("mape", 1), ("mse", 1)])
def test_each_metric_has_its_direction(metric, best):
    watch = boosting.Best(patience=2)
    for score in (2, 3, 1, 2, 2):
        watch.improves(metric, score)
    assert (watch.score, watch.is_over()) == (best, True)
