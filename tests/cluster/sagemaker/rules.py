"""Tests Debugger and profiler rules configured through the SageMaker SDK."""

from sagemaker.debugger import ProfilerRule, Rule, rule_configs
from sagemaker.estimator import Estimator
from support import ROLE, SKLEARN, same

CONSTANT_LOSS_SCRIPT = "for step in $(seq 30); do echo train 1 valid 2; done"


def fit_with_rules(script, *rules):
    metrics = [{"Name": f"{name}:loss", "Regex": name + r" (\S+)"} for name in ("train", "valid")]
    estimator = Estimator(
        SKLEARN,
        ROLE,
        1,
        "ml.m5.large",
        output_path="s3://mine/out",
        container_entry_point=["sh", "-c", script],
        metric_definitions=metrics,
        rules=list(rules),
    )

    estimator.fit(logs="None")
    job = estimator.latest_training_job
    return job.describe(), {
        summary["RuleConfigurationName"]: summary for summary in job.rule_job_summary()
    }


email_action = rule_configs.ActionList(rule_configs.Email("ann@example.com"))
job, rules = fit_with_rules(
    CONSTANT_LOSS_SCRIPT,
    Rule.sagemaker(rule_configs.loss_not_decreasing(), rule_parameters={"num_steps": "5"}),
    Rule.sagemaker(rule_configs.overfit(), actions=email_action),
    Rule.sagemaker(rule_configs.overtraining()),
    Rule.sagemaker(rule_configs.exploding_tensor()),
    Rule.sagemaker(rule_configs.stalled_training_rule()),
    Rule.sagemaker(rule_configs.vanishing_gradient()),
    Rule.sagemaker(rule_configs.dead_relu()),
    ProfilerRule.sagemaker(rule_configs.LowGPUUtilization()),
)
same(job["TrainingJobStatus"], "Completed")

expected = {
    "LossNotDecreasing": ("IssuesFound", "the mean of its last 5 values is 1.0000"),
    "Overfit": ("IssuesFound", "No effect here: the action email."),
    "Overtraining": ("IssuesFound", "not below its best of 2.0000"),
    "ExplodingTensor": ("NoIssuesFound", "all losses"),
    "StalledTrainingRule": ("NoIssuesFound", "output and metrics"),
    "VanishingGradient": ("Error", "it found no gradient norm"),
    "DeadRelu": ("Error", "cannot be evaluated here"),
    "LowGPUUtilization": ("Error", "no GPU utilization was measured"),
}
same(list(rules), list(expected))
for name, (status, details) in expected.items():
    assert (
        rules[name]["RuleEvaluationStatus"] == status and details in rules[name]["StatusDetails"]
    ), rules[name]

stop_action = rule_configs.ActionList(rule_configs.StopTraining())
job, rules = fit_with_rules(
    "echo train nan; exec sleep 1000",
    Rule.sagemaker(rule_configs.exploding_tensor(), actions=stop_action),
)
same(
    (job["TrainingJobStatus"], rules["ExplodingTensor"]["RuleEvaluationStatus"]),
    ("Stopped", "IssuesFound"),
)
assert (
    "violated rule `ExplodingTensor`" in job["SecondaryStatusTransitions"][-1]["StatusMessage"]
), job
