"""Tests the tables that Clarify joins to its dataset."""

from cohort.monitor import clarify


def test_a_joined_table_of_strings_needs_its_headers(work, server):
    facets = work.file(("m\n" + "f\n" * 39).encode(), "csv")
    data = work.csv({"y": [0, 1] * 20, "skill": range(40)})
    config = {
        "label": "y",
        "label_values_or_threshold": [1],
        "facet": [{"name_or_index": 2}],
        "facet_dataset_uri": f"s3:/{facets}",
        "methods": {"pre_training_bias": {"methods": "all"}},
    }

    def analyze(**settings):
        return work.run(
            clarify, data, analysis_config=config | settings, AWS_ENDPOINT_URL=server.url
        )

    assert "`facet_headers`" in analyze().message
    assert (
        "sex" in analyze(facet_headers=["sex"])["analysis"]["pre_training_bias_metrics"]["facets"]
    )
