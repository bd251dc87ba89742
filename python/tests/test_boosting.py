import pytest

from cohort import boosting


@pytest.mark.parametrize(
    ("hyperparameters", "message"),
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
def test_invalid_hyperparameters_are_rejected(hyperparameters, message):
    with pytest.raises(ValueError, match=message):
        boosting.check({"num_round": "1"} | hyperparameters)


def test_parameters_that_only_the_library_knows_are_passed_on():
    hyperparameters = {"num_round": "1", "default_direction": "left", "max_cat_to_onehot": "8"}
    assert boosting.check(hyperparameters) == hyperparameters


def test_the_tuning_metric_is_used_for_early_stopping():
    hyperparameters = {"num_round": "1", "reg_lambda": "2", "sagemaker_region": '"x"'}
    hyperparameters |= {
        "eval_metric": "auc,error@0.7",
        "_tuning_objective_metric": "validation:auc",
    }
    checked = boosting.check(hyperparameters)
    assert (checked["lambda"], "sagemaker_region" in checked) == ("2", False)
    assert boosting.metrics_of(checked) == ["error@0.7", "auc"]


@pytest.mark.parametrize(("metric", "best"), [("map@3-", 3), ("r2", 3), ("mape", 1), ("mse", 1)])
def test_each_metric_has_its_direction(metric, best):
    tracker = boosting.Best(patience=2)
    for score in (2, 3, 1, 2, 2):
        tracker.improves(metric, score)
    assert (tracker.score, tracker.is_over()) == (best, True)


@pytest.mark.parametrize(
    ("hyperparameters", "obstacle"),
    [
        ({}, None),
        ({"tree_method": "approx", "booster": "dart"}, None),
        ({"tree_method": "exact"}, "tree_method exact"),
        ({"device": "cpu"}, "device cpu"),
        ({"updater": "grow_colmaker"}, "updater"),
    ],
)
def test_only_some_settings_keep_a_job_off_the_gpu(
    hyperparameters: dict[str, str], obstacle: str | None
) -> None:
    assert boosting.setting_that_needs_cpu(hyperparameters) == obstacle
