from cohort import app


def test_aws_clients_get_no_usable_endpoint_if_cluster_env_fails(monkeypatch, capsys):
    monkeypatch.setenv("COHORT_PROGRAM", "false")
    monkeypatch.delenv("AWS_ENDPOINT_URL", raising=False)
    [(name, value)] = app.cluster_variables().items()
    assert name == "AWS_ENDPOINT_URL" and "`cluster env` has failed" in value and ":" not in value
    assert "`cluster env` has failed" in capsys.readouterr().err

    monkeypatch.setenv("AWS_ENDPOINT_URL", "http://127.0.0.1:9000")
    assert app.cluster_variables() == {"AWS_ENDPOINT_URL": "http://127.0.0.1:9000"}
