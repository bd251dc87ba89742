from cohort.engines.spark.executor_logs import ExecutorLogs


def test_each_line_is_copied_once_until_the_executor_is_stopped(tmp_path, capsys):
    file = tmp_path / "app-1/0/stderr"
    file.parent.mkdir(parents=True)
    logs = ExecutorLogs(tmp_path)

    stop_line = "10:00:00 ERROR CoarseGrainedExecutorBackend: RECEIVED SIGNAL TERM\n"
    for text in ("first\nsec", "ond\n", f"{stop_line}ond\n", "nd\n"):
        with file.open("a") as stream:
            stream.write(text)
        logs.copy_new_lines()

    assert capsys.readouterr().err == "first\nsecond\n"
