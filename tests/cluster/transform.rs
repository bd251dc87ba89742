//! Tests batch inference with `cluster transform`: every record gets exactly one prediction, in
//! order, even if tasks are killed.

use std::fs;
use std::path::Path;

use nix::sys::signal::{Signal, kill};

use crate::common::{
    CommandOutput, build_cli_command, cluster_up_with_slots, eventually, new_scratch_dir, run,
};

/// An inference handler that returns each row's sum and logs the rows it receives. Special rows
/// make it block, crash or drop a result.
const HANDLER: &str = r#"
import os, time
def model_fn(folder): pass
def transform_fn(model, body, kind, accept):
    assert os.environ["SAGEMAKER_BATCH"] == "true"
    rows, here = body.split(), os.environ["HERE"]
    with open(f"{here}/seen", "a") as seen: seen.write(body)
    while "2500,1" in rows and not os.path.exists(f"{here}/go"): time.sleep(0.02)
    if "crash,1" in rows: os._exit(9)
    return "\n".join(str(sum(map(int, row.split(",")))) for row in rows if row != "drop,1"), "text/csv"
"#;

fn run_in_folder(folder: &Path, line: &str) -> CommandOutput {
    run(build_cli_command(Path::new("c"), &line.split(' ').collect::<Vec<_>>()).current_dir(folder))
}

#[test]
fn each_record_is_predicted_once_and_bad_records_are_reported() {
    let folder = &*new_scratch_dir();
    let running_cluster = cluster_up_with_slots(&folder.join("c"), 2, &[]);
    let run_line = |line: &str| run_in_folder(folder, line);
    let read = |name| fs::read_to_string(folder.join(name));
    let write = |name: &str, text: &str| fs::write(folder.join(name), text).expect("written");
    write("inference.py", HANDLER);
    write("save.sh", "cp inference.py $CLUSTER_MODEL_DIR");
    run_line(&format!("run --name sum --env HERE={} sh save.sh", folder.display())).expect_code(0);

    // Two instances shard a file, and are killed after one has saved partial results.
    fs::create_dir_all(folder.join("in/more")).expect("a folder");
    let rows: String = (0..3000).map(|index| format!("\"r\r\n{index}\",{index},1\r\n")).collect();
    write("in/a.csv", &format!("\u{feff}id,x,y\r\n{rows}"));
    write("in/more/b.csv", "id;x;y\n\nb;-7;2");
    write("in/.DS_Store", "litter");
    let settings =
        "model = 'sum'\nname = 'big'\ndata = 'in'\noutput = 'in/out'\ninstances = 2\njoin = true";
    write(
        "big.toml",
        &format!("[transform]\n{settings}\ninput-filter = '$[1:]'\noutput-filter = '$[0,-1]'"),
    );
    run_line("submit big.toml").expect_code(0);

    let status = |name: &str| {
        run_line(&format!("--json get transform {name}")).last_json()["status"].clone()
    };
    eventually("the row that waits", || {
        let has_partial_results = status("big")["records"].as_u64() > Some(2000);
        read("seen")
            .ok()
            .filter(|logged_rows| has_partial_results && logged_rows.contains("2500,1"))
    });
    assert!(run_line("delete sum:1").stderr.contains("transform `big` uses model `sum:1`"));

    running_cluster.tasks().into_iter().for_each(|(_, pid)| _ = kill(pid, Signal::SIGKILL));
    eventually("the restart", || (status("big")["restarts"] == 1).then_some(()));
    run_line("stop big").expect_code(0);
    eventually("the stop", || (status("big")["phase"] == "stopped").then_some(()));
    assert!(read("in/out/a.csv.out").is_err(), "nobody sees a part of the output");

    write("go", "");
    let resume_output = run_line("resume big --follow").expect_code(0).stdout;
    assert!(resume_output.contains("processed 3001 records in 2 files"), "{resume_output}");
    let sums: String = (0..3000).map(|index| format!("\"r\r\n{index}\",{}\n", index + 1)).collect();
    assert_eq!(read("in/out/a.csv.out").expect("written"), format!("id,prediction\n{sums}"));
    assert_eq!(read("in/out/more/b.csv.out").expect("written"), "id,prediction\nb,-5\n");
    let processed_count = read("seen").expect("written").lines().count();
    assert!(
        processed_count < 4000,
        "the model has seen {processed_count} rows, so saved answers were computed again"
    );

    for (name, row, expected_error) in [
        ("drop", "drop,1", "`bad.csv`, line 12: the model returned 0 answers for 1 record"),
        ("crash", "crash,1", "`bad.csv`, lines 1 to 13: the model's serving program: it has ended"),
        ("short", "5", "`bad.csv`, line 12 has 1 cells, expected 2"),
        ("word", "x,1", "`bad.csv`, line 12: the model returned 500: ValueError: invalid literal"),
    ] {
        write("bad.csv", &format!("{}\n{row}\n2,2\n", "1,1\n".repeat(10)));
        let output = run_line(&format!(
            "transform sum --data bad.csv --output sums.csv --retries 0 --name {name}"
        ));
        assert!(output.code != 0 && output.stderr.contains(expected_error), "{output:?}");
        assert!(read("sums.csv").is_err());
    }

    write("bad.csv", "1,1\n3,1\n");
    run_line("resume word --follow").expect_code(0);
    assert_eq!(read("sums.csv").expect("written"), "2\n4\n");
    let output = run_line("transform sum --data bad.csv --output in/../bad.csv");
    assert!(output.stderr.contains("the output would replace the data"), "{output:?}");

    // An output file that is deleted before the transform resumes is written again.
    write("in/a.csv", "1,1\n");
    write("in/more/b.csv", "1,2\n5\n");
    assert_ne!(run_line("transform sum --data in --output in/out --name again").code, 0);
    fs::remove_file(folder.join("in/out/a.csv.out")).expect("it was complete");
    write("in/more/b.csv", "1,2\n");
    run_line("resume again --follow").expect_code(0);
    assert_eq!(read("in/out/a.csv.out").expect("written"), "2\n");
    assert_eq!(read("in/out/more/b.csv.out").expect("written"), "3\n");

    // With another header setting, the files that were complete are predicted again.
    write("in/a.csv", "1,2\n3,1\n");
    write("in/more/b.csv", "id,2020\n1,5\n");
    let output = run_line("transform sum --data in --output in/out --name unsure");
    assert!(output.code != 0 && output.stderr.contains("`--set header=yes`"), "{output:?}");
    run_line("resume unsure --set records=1").expect_code(2);
    run_line("resume unsure --set header=yes --follow").expect_code(0);
    assert_eq!(read("in/out/a.csv.out").expect("written"), "4\n");
    assert_eq!(read("in/out/more/b.csv.out").expect("written"), "6\n");

    // `--join` appends a built-in algorithm's response to each row as extra columns. This also
    // works for a spreadsheet export with a title row, semicolons and decimal commas.
    write("rows.csv", "x;y;kind\n0,5;1;a\n9,5;1;b\n");
    let job = "name = 'near'\nalgorithm = 'kmeans'\nchannels.train.uri = 'rows.csv'";
    write("near.toml", &format!("{job}\n[hyperparameters]\nk = 1\nlabel = 3"));
    run_line("submit near.toml --follow").expect_code(0);
    write("new.csv", "New rows\n\nY;X\n1;6,5\n");
    let output = run_line("transform near --data new.csv --output near.csv --join --name joined");
    assert!(!output.expect_code(0).stderr.contains("closest_cluster"));
    let logs = run_line("logs joined").expect_code(0).stdout;
    assert!(logs.contains("`prediction_0` is the response's `closest_cluster`"), "{logs}");
    assert_eq!(
        read("near.csv").expect("written"),
        "Y,X,prediction_0,prediction_1\n1,6.5,0.0,1.5\n"
    );

    // For a model with string features, the header row is detected and unknown categories are
    // reported.
    write("rows.csv", "cap,odor,label\nflat,none,1\nbell,NA,5\n");
    let job = "name = 'like'\nalgorithm = 'knn'\nchannels.train.uri = 'rows.csv'";
    write("like.toml", &format!("{job}\n[hyperparameters]\nk = 1\npredictor_type = 'regressor'"));
    run_line("submit like.toml --follow").expect_code(0);
    fs::create_dir_all(folder.join("parts/cap=bell")).expect("a folder");
    write("parts/cap=bell/a.csv", "ODOR;name\nNA;a,b\nsweet;c\n");
    let stderr =
        run_line("transform like --data parts --output liked --join").expect_code(0).stderr;
    assert!(stderr.contains("the model does not know: `odor` (1)"), "{stderr}");
    let expected = "ODOR,name,cap,prediction\nNA,\"a,b\",bell,5.0\nsweet,c,bell,5.0\n";
    assert_eq!(read("liked/cap=bell/a.csv.out").expect("written"), expected);

    run_line("delete big").expect_code(0);
    run_line("logs big").expect_code(3);
}
