//! `cluster transform`: every record gets one answer, in order, whatever is killed.

use std::fs;
use std::path::Path;

use nix::sys::signal::{Signal, kill};

use crate::common::{Finished, command, eventually, run, scratch, up_with_slots};

/// Answers with the sum of a row, and notes the rows. Some rows make it misbehave.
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

fn words(folder: &Path, line: &str) -> Finished {
    run(command(Path::new("c"), &line.split(' ').collect::<Vec<_>>()).current_dir(folder))
}

#[test]
fn each_record_is_answered_once_and_a_bad_one_is_named() {
    let folder = &*scratch();
    let up = up_with_slots(&folder.join("c"), 2, &[]);
    let (ask, read) =
        (|line: &str| words(folder, line), |name| fs::read_to_string(folder.join(name)));
    let write = |name: &str, text: &str| fs::write(folder.join(name), text).expect("written");
    write("inference.py", HANDLER);
    write("save.sh", "cp inference.py $CLUSTER_MODEL_DIR");
    ask(&format!("run --name sum --env HERE={} sh save.sh", folder.display())).expect_code(0);

    // Two instances divide a file, and are killed when one of them has saved a part of its share.
    fs::create_dir_all(folder.join("in/more")).expect("a folder");
    let rows: String = (0..3000).map(|at| format!("\"r\r\n{at}\",{at},1\r\n")).collect();
    write("in/a.csv", &format!("\u{feff}id,x,y\r\n{rows}"));
    write("in/more/b.csv", "id;x;y\n\nb;-7;2");
    write("in/.DS_Store", "litter");
    let keys =
        "model = 'sum'\nname = 'big'\ndata = 'in'\noutput = 'in/out'\ninstances = 2\njoin = true";
    write(
        "big.toml",
        &format!("[transform]\n{keys}\ninput-filter = '$[1:]'\noutput-filter = '$[0,-1]'"),
    );
    ask("submit big.toml").expect_code(0);
    let status =
        |name: &str| ask(&format!("--json get transform {name}")).last_json()["status"].clone();
    eventually("the row that waits", || {
        let is_saved = status("big")["records"].as_u64() > Some(2000);
        read("seen").ok().filter(|seen| is_saved && seen.contains("2500,1"))
    });
    assert!(ask("delete sum:1").stderr.contains("transform `big` uses model `sum:1`"));
    up.tasks().into_iter().for_each(|(_, pid)| _ = kill(pid, Signal::SIGKILL));
    eventually("the restart", || (status("big")["restarts"] == 1).then_some(()));
    ask("stop big").expect_code(0);
    eventually("the stop", || (status("big")["phase"] == "stopped").then_some(()));
    assert!(read("in/out/a.csv.out").is_err(), "nobody sees a part of the output");
    write("go", "");
    let told = ask("resume big --follow").expect_code(0).stdout;
    assert!(told.contains("answered 3001 records in 2 files"), "{told}");
    let sums: String = (0..3000).map(|at| format!("\"r\r\n{at}\",{}\n", at + 1)).collect();
    assert_eq!(read("in/out/a.csv.out").expect("written"), format!("id,prediction\n{sums}"));
    assert_eq!(read("in/out/more/b.csv.out").expect("written"), "id,prediction\nb,-5\n");
    let seen = read("seen").expect("written").lines().count();
    assert!(seen < 4000, "the model has seen {seen} rows, so saved answers were computed again");

    for (name, row, problem) in [
        ("drop", "drop,1", "`bad.csv`, line 12: the model returned 0 answers for 1 record"),
        ("crash", "crash,1", "`bad.csv`, lines 1 to 13: the program of the model: it has ended"),
        ("short", "5", "`bad.csv`, line 12 has 1 cells, expected 2"),
        ("word", "x,1", "`bad.csv`, line 12: the model answered 500: ValueError: invalid literal"),
    ] {
        write("bad.csv", &format!("{}\n{row}\n2,2\n", "1,1\n".repeat(10)));
        let failed = ask(&format!(
            "transform sum --data bad.csv --output sums.csv --retries 0 --name {name}"
        ));
        assert!(failed.code != 0 && failed.stderr.contains(problem), "{failed:?}");
        assert!(read("sums.csv").is_err());
    }
    write("bad.csv", "1,1\n3,1\n");
    ask("resume word --follow").expect_code(0);
    assert_eq!(read("sums.csv").expect("written"), "2\n4\n");
    let failed = ask("transform sum --data bad.csv --output in/../bad.csv");
    assert!(failed.stderr.contains("the output would replace the data"), "{failed:?}");

    // An output that is deleted before the transform continues is written again.
    write("in/a.csv", "1,1\n");
    write("in/more/b.csv", "1,2\n5\n");
    assert_ne!(ask("transform sum --data in --output in/out --name again").code, 0);
    fs::remove_file(folder.join("in/out/a.csv.out")).expect("it was complete");
    write("in/more/b.csv", "1,2\n");
    ask("resume again --follow").expect_code(0);
    assert_eq!(read("in/out/a.csv.out").expect("written"), "2\n");
    assert_eq!(read("in/out/more/b.csv.out").expect("written"), "3\n");

    // A learner's answer is joined as cells, also to a table from a spreadsheet.
    write("rows.csv", "x;y;kind\n0,5;1;a\n9,5;1;b\n");
    let job = "name = 'near'\nalgorithm = 'kmeans'\nchannels.train.uri = 'rows.csv'";
    write("near.toml", &format!("{job}\n[hyperparameters]\nk = 1\nlabel = 3"));
    ask("submit near.toml --follow").expect_code(0);
    write("new.csv", "New rows\n\nY;X\n1;6,5\n");
    let ended = ask("transform near --data new.csv --output near.csv --join --name joined");
    assert!(!ended.expect_code(0).stderr.contains("closest_cluster"));
    let told = ask("logs joined").expect_code(0).stdout;
    assert!(told.contains("`prediction_0` is the answer's `closest_cluster`"), "{told}");
    assert_eq!(
        read("near.csv").expect("written"),
        "Y,X,prediction_0,prediction_1\n1,6.5,0.0,1.5\n"
    );

    // A model of texts finds its header, and the transform tells what the model does not know.
    write("rows.csv", "cap,odor,label\nflat,none,1\nbell,NA,5\n");
    let job = "name = 'like'\nalgorithm = 'knn'\nchannels.train.uri = 'rows.csv'";
    write("like.toml", &format!("{job}\n[hyperparameters]\nk = 1\npredictor_type = 'regressor'"));
    ask("submit like.toml --follow").expect_code(0);
    fs::create_dir_all(folder.join("parts/cap=bell")).expect("a folder");
    write("parts/cap=bell/a.csv", "ODOR;name\nNA;a,b\nsweet;c\n");
    let told = ask("transform like --data parts --output liked --join").expect_code(0).stderr;
    assert!(told.contains("the model does not know: `odor` (1)"), "{told}");
    let expected = "ODOR,name,cap,prediction\nNA,\"a,b\",bell,5.0\nsweet,c,bell,5.0\n";
    assert_eq!(read("liked/cap=bell/a.csv.out").expect("written"), expected);
    ask("delete big").expect_code(0);
    ask("logs big").expect_code(3);
}
