//! Tests shared preparation in a store folder, with threads in place of ranks.

use api::config::StoreSection;
use data::finish_read;
use tempfile::TempDir;

use super::*;

fn prepare(
    folder: &TempDir,
    task_count: usize,
    compute: PrepareTask<'_>,
) -> Result<Arc<dyn StreamedFiles>, DataError> {
    let uri = format!("file://{}", folder.path().display());
    let preparation = SharedPreparation {
        store: Store::open(&StoreSection::default(), &uri).unwrap(),
        folder: store::keys::project_prepared_data("mark", "default", 0),
        own_lanes: None,
        prints_progress: false,
        threads: None,
        on_progress: Arc::new(|| ()),
    };
    let keys = Vec::from_iter((0..task_count).map(|task| task.to_string()));
    preparation.run("test", "s3://bucket/data", &keys, 0..task_count, compute, &|| 0)
}

#[test]
fn each_task_runs_once_and_every_rank_reads_all_results() {
    let folder = TempDir::new().unwrap();
    let computed = Mutex::new(Vec::new());
    let run_rank = |task_count| {
        let results = prepare(&folder, task_count, &|task, output| {
            lock(&computed).push(task);
            output.write_all(&vec![task as u8; task]).unwrap();
            Ok(())
        });

        let results = results.unwrap();
        for task in 0..task_count {
            let read = results.start_read(task, 0..results.file_size(task));
            assert_eq!(finish_read(&read).unwrap(), vec![task as u8; task]);
        }
    };

    thread::scope(|scope| {
        for _ in 0..3 {
            scope.spawn(|| run_rank(10));
        }
    });
    run_rank(12);

    lock(&computed).sort();
    assert_eq!(*lock(&computed), Vec::from_iter(0..12));
}

#[test]
fn a_failed_task_leaves_no_result_and_reads_can_span_blocks() {
    let folder = TempDir::new().unwrap();
    let content = Vec::from_iter(0..251u8).repeat(34_000);
    let failure = prepare(&folder, 1, &|_, output| {
        output.write_all(&content).unwrap();
        Err(DataError::Mismatch("bad input".into()))
    });
    assert_eq!(failure.unwrap_err().to_string(), "bad input");

    let sizes = [BLOCK_BYTES + 5, BLOCK_BYTES];
    let results = prepare(&folder, 2, &|task, output| {
        output.write_all(&content[..sizes[task] as usize]).unwrap();
        Ok(())
    });

    let results = results.unwrap();
    for (task, size) in sizes.into_iter().enumerate() {
        let tail = finish_read(&results.start_read(task, size - 9..size)).unwrap();
        assert_eq!(tail, content[size as usize - 9..size as usize]);
        assert!(finish_read(&results.start_read(task, 0..size + 1)).is_err());
    }
}
