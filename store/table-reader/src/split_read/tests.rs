use std::fmt::Write as _;

use super::*;

type Outcome = Result<(TableLayout, Vec<String>, String), String>;

fn read_whole(sources: &[TableSource]) -> Outcome {
    let table = Table::open(sources.to_vec(), &ReadOptions::default())?;
    let mut rows = Vec::new();
    table.write_csv(&mut rows)?;
    Ok((table.layout, table.notes, String::from_utf8_lossy(&rows).into_owned()))
}

/// Also returns the number of tasks that wrote rows.
fn read_split(sources: &[TableSource], partitions: u64) -> (Outcome, usize) {
    let options = ReadOptions::default();
    let mut request = SplitRequest { partitions, results: HashMap::new() };
    let (table, tasks) = loop {
        match plan(sources.to_vec(), &options, &request) {
            Err(reason) => return (Err(reason), 0),
            Ok(Plan::Ready(table, tasks)) => break (table, tasks),
            Ok(Plan::Pending(tasks)) => request.results.extend(
                tasks.into_iter().map(|(id, it)| (id, it.scan(sources[it.file].clone(), &options))),
            ),
        }
    };

    let mut rows = Vec::new();
    let written = tasks.iter().try_for_each(|task| {
        let piece = task.open_table(&sources[task.file], &options)?.expect("it writes");
        piece.write_csv(&mut rows).map(drop)
    });
    let rows = String::from_utf8_lossy(&rows).into_owned();
    (written.map(|()| (table.layout, table.notes, rows)), tasks.len())
}

fn source(name: &str, content: &[u8]) -> TableSource {
    let content = Arc::<[u8]>::from(content);
    let size = content.len() as u64;
    let open_range = move |range: Range<u64>| {
        let bytes = content[range.start as usize..range.end as usize].to_vec();
        Ok(Box::new(std::io::Cursor::new(bytes)) as crate::source::ByteReader)
    };
    TableSource::from_ranges(name, size, Arc::new(open_range))
}

fn table_with(last_rows: &[u8]) -> Vec<u8> {
    let mut text = "Sales\n\nid,day,price,note\n".to_owned();
    for row in 0..6_000 {
        let note = if row % 7 == 0 { "\"two\nlines\"" } else { "plain" };
        writeln!(text, "{row},0{}/0{}/2024,{},{note}", 1 + row % 9, 1 + row % 8, row % 5).unwrap();
    }
    [text.as_bytes(), last_rows].concat()
}

#[test]
fn the_last_rows_decide_for_all_partitions() {
    let endings: [&[u8]; 7] = [
        b"6000,12/31/2024,1,month first\n",
        b"6000,31/12/2024,1.5,a fraction\n",
        b"007,31/12/2024,many,codes and text\n",
        b"6000,31/12/2024,0,a\nid,day,price,note\n6001,31/12/2024,0,b\n",
        b"6000,31/12/2024,0,a\nTotal,,12000,\n# exported today\n",
        b"6000,31/12/2024,1,too,many\n",
        b"",
    ];

    for ending in endings {
        let sources = [source("a.csv", &table_with(ending))];
        let expected = read_whole(&sources);
        for partitions in [1, 2, 7] {
            let (actual, task_count) = read_split(&sources, partitions);
            assert_eq!(actual, expected, "{}", String::from_utf8_lossy(ending));
            assert_eq!(task_count, partitions as usize);
        }
    }
}

#[test]
fn a_file_that_cannot_be_cut_is_one_task() {
    let text = String::from_utf8(table_with("6000,31/12/2024,1,café\n".as_bytes())).expect("UTF-8");
    let utf16: Vec<u8> =
        format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect();
    let sources = [source("a.csv", &utf16)];
    let (actual, task_count) = read_split(&sources, 4);

    assert_eq!(actual, read_whole(&sources));
    assert!(actual.expect("a table").2.ends_with("café\n"));
    assert_eq!(task_count, 1);

    let sources = [source("a.csv", &table_with(b"6000,31/12/2024,1,\"open\n"))];
    assert_eq!(read_split(&sources, 4).0, read_whole(&sources));
}

#[test]
fn files_with_other_column_orders_are_one_table() {
    let second_file = b"note,price,id,day\nlast,2.5,6000,31/12/2024\n";
    let sources = [source("a.csv", &table_with(b"")), source("b.csv", second_file)];

    let (actual, _) = read_split(&sources, 3);
    assert_eq!(actual, read_whole(&sources));
    assert!(actual.expect("a table").2.ends_with("6000,2024-12-31,2.5,last\n"));
}
