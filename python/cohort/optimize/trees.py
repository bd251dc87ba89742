"""Converts XGBoost trees to ONNX operators.

onnxmltools is not used, because it guesses a Booster's objective from its leaf statistics.
"""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import numpy
from onnx import TensorProto, helper

from . import OptimizationError

if TYPE_CHECKING:
    import xgboost

OPSETS = {"": 17, "ai.onnx.ml": 1}
SIGMOID_OBJECTIVES = ("binary:logistic", "reg:logistic")
EXPONENTIAL_OBJECTIVES = (
    "count:poisson",
    "reg:gamma",
    "reg:tweedie",
    "survival:cox",
    "survival:aft",
)


def ensemble(booster: xgboost.Booster) -> tuple[dict[str, Any], str]:
    """Returns the attributes of a TreeEnsembleRegressor that outputs margins, and the objective."""
    import xgboost

    learner = json.loads(booster.save_raw("json"))["learner"]
    booster_config = learner["gradient_booster"]
    if booster_config["name"] == "gblinear":
        raise OptimizationError("found a linear Booster, expected trees")
    model = booster_config.get("gbtree", booster_config)["model"]
    # Depending on the version, the weights of DART are next to the model or in it.
    tree_weights = booster_config.get("weight_drop") or model.get("weight_drop")

    # The base score's encoding depends on the version and the objective, so derive it from a prediction.
    all_missing_row = xgboost.DMatrix(numpy.full((1, booster.num_features()), numpy.nan))
    margin = booster.predict(all_missing_row, output_margin=True, validate_features=False)
    base_values = margin.ravel().astype(float)

    node_attributes: dict[str, Any] = defaultdict(list)
    for tree_id, (tree, target) in enumerate(zip(model["trees"], model["tree_info"], strict=True)):
        if any(tree.get("split_type", ())) or int(tree["tree_param"]["size_leaf_vector"]) > 1:
            raise OptimizationError(
                "found trees with categorical splits or vector leaves, which ONNX does not support"
            )
        weight = tree_weights[tree_id] if tree_weights else 1

        # A queue of (node, whether an all-missing row reaches it). Pruned nodes are never visited.
        nodes = [(0, True)]
        for node_id, (source_index, on_default_path) in enumerate(nodes):
            left = tree["left_children"][source_index]
            value = float(tree["split_conditions"][source_index])
            is_leaf = left < 0
            defaults_left = bool(tree["default_left"][source_index])
            node = {
                "nodes_treeids": tree_id,
                "nodes_nodeids": node_id,
                "nodes_modes": "LEAF" if is_leaf else "BRANCH_LT",
                "nodes_featureids": 0 if is_leaf else tree["split_indices"][source_index],
                "nodes_values": value,
                "nodes_truenodeids": 0 if is_leaf else len(nodes),
                "nodes_falsenodeids": 0 if is_leaf else len(nodes) + 1,
                "nodes_missing_value_tracks_true": int(defaults_left),
            }
            if is_leaf:
                node |= {"target_treeids": tree_id, "target_nodeids": node_id, "target_ids": target}
                node["target_weights"] = value * weight
                base_values[target] -= value * weight * on_default_path
            else:
                nodes.append((left, on_default_path and defaults_left))
                nodes.append(
                    (tree["right_children"][source_index], on_default_path and not defaults_left)
                )
            for name, attribute in node.items():
                node_attributes[name].append(attribute)

    attributes = {
        **node_attributes,
        "n_targets": len(base_values),
        "base_values": base_values.tolist(),
    }
    return attributes, learner["objective"]["name"]


class NodeBuilder:
    """Appends ONNX operators to a graph. `add` has the signature of skl2onnx's `add_node`."""

    def __init__(self, add: Callable[..., object], prefix: str) -> None:
        self.add = add
        self.prefix = prefix
        self.count = 0

    def __call__(self, operator: str, *inputs: str, output: str = "", **attributes: Any) -> str:
        self.count += 1
        name = f"{self.prefix}_{self.count}"
        self.add(operator, list(inputs), [output or name], name=name, **attributes)
        return output or name

    def constant(self, value: float) -> str:
        return self("Constant", value=helper.make_tensor("", TensorProto.FLOAT, [], [value]))

    def predict(self, booster: xgboost.Booster, rows: str, is_margin: bool = False) -> str:
        """Adds the nodes that compute the Booster's prediction for each row, and returns the output name."""
        attributes, objective = ensemble(booster)
        rows = self("Cast", rows, to=TensorProto.FLOAT)
        margins = self("TreeEnsembleRegressor", rows, op_domain="ai.onnx.ml", **attributes)
        if is_margin:
            return margins

        if objective == "multi:softmax":
            return self("Cast", self("ArgMax", margins, axis=1), to=TensorProto.FLOAT)
        if objective == "binary:hinge":
            return self("Cast", self("Greater", margins, self.constant(0)), to=TensorProto.FLOAT)
        if objective == "multi:softprob":
            return self("Softmax", margins, axis=1)
        if objective in SIGMOID_OBJECTIVES:
            return self("Sigmoid", margins)
        return self("Exp", margins) if objective in EXPONENTIAL_OBJECTIVES else margins


def convert_booster(booster: xgboost.Booster, rounds: list[int], is_margin: bool) -> Any:
    """Returns an ONNX model with one input named `input` and one output named `output`."""
    nodes = []

    def add(*arguments: Any, op_domain: str = "", **attributes: Any) -> None:
        nodes.append(helper.make_node(*arguments, domain=op_domain, **attributes))

    builder = NodeBuilder(add, "xgboost")
    sliced_booster = booster[rounds[0] : rounds[1]] if rounds[1] else booster
    builder("Identity", builder.predict(sliced_booster, "input", is_margin), output="output")

    shapes = {"input": [None, booster.num_features()], "output": [None, None]}
    value_infos = [
        helper.make_tensor_value_info(it, TensorProto.FLOAT, shapes[it]) for it in shapes
    ]
    opsets = [helper.make_opsetid(*opset) for opset in OPSETS.items()]
    graph = helper.make_graph(nodes, "xgboost", value_infos[:1], value_infos[1:])
    return helper.make_model(graph, opset_imports=opsets, ir_version=8)


def register_converters() -> None:
    """Registers XGBoost's estimators with skl2onnx."""
    import xgboost
    from skl2onnx import update_registered_converter
    from skl2onnx.common import shape_calculator

    def convert(scope: Any, operator: Any, container: Any) -> None:
        model = operator.raw_operator
        outputs = [it.full_name for it in operator.outputs]
        if not numpy.isnan(model.missing):
            raise OptimizationError(f"found missing={model.missing}, expected NaN")
        booster = model.get_booster()
        if (best_iteration := booster.attr("best_iteration")) is not None:
            booster = booster[: int(best_iteration) + 1]

        builder = NodeBuilder(container.add_node, scope.get_unique_operator_name("xgboost"))
        is_classifier = len(outputs) > 1
        is_margin = is_classifier and model.objective == "multi:softmax"
        scores = builder.predict(booster, operator.inputs[0].full_name, is_margin)
        if is_margin:
            scores = builder("Softmax", scores, axis=1)
        elif is_classifier and not model.objective.startswith("multi:"):
            scores = builder("Concat", builder("Sub", builder.constant(1), scores), scores, axis=1)

        if is_classifier:
            builder("ArgMax", scores, axis=1, keepdims=0, output=outputs[0])
        output_type = operator.outputs[-1].type.to_onnx_type().tensor_type.elem_type
        builder("Cast", scores, to=output_type, output=outputs[-1])

    classifier_shapes = shape_calculator.calculate_linear_classifier_output_shapes
    regressor_shapes = shape_calculator.calculate_linear_regressor_output_shapes
    for name in ("XGBClassifier", "XGBRFClassifier", "XGBRegressor", "XGBRFRegressor"):
        is_classifier = name.endswith("Classifier")
        options = {"zipmap": [True, False], "nocl": [True, False]} if is_classifier else None
        shapes = classifier_shapes if is_classifier else regressor_shapes
        update_registered_converter(getattr(xgboost, name), name, shapes, convert, options=options)
