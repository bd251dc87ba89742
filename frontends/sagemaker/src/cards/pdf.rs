//! Writes lines of text as a PDF, in a font that every reader has.

/// What fits on a page of A4 in 9 points.
const COLUMNS: usize = 90;
const ROWS: usize = 62;

/// The font has only Latin-1. Other characters are shown as `\u{NUMBER}`.
pub(super) fn of(lines: &[String]) -> String {
    let rows = Vec::from_iter(lines.iter().flat_map(|line| wrapped(line)));
    let count = rows.len().div_ceil(ROWS);
    let pages = Vec::from_iter((0..count).map(|page| format!("{} 0 R", 4 + 2 * page)));
    let mut objects = vec![
        "<< /Type /Catalog /Pages 2 0 R >>".to_owned(),
        format!("<< /Type /Pages /Count {count} /Kids [{}] >>", pages.join(" ")),
        "<< /Type /Font /Subtype /Type1 /BaseFont /Courier /Encoding /WinAnsiEncoding >>"
            .to_owned(),
    ];
    for page in rows.chunks(ROWS) {
        objects.push(format!(
            "<< /Type /Page /Parent 2 0 R /MediaBox [0 0 595 842] /Resources << /Font << /F 3 0 R >> >> /Contents {} 0 R >>",
            objects.len() + 2
        ));
        let shown = Vec::from_iter(page.iter().map(|row| format!("<{}> '\n", api::hex(row))));
        let stream = format!("BT /F 9 Tf 12 TL 54 798 Td\n{}ET", shown.concat());
        objects.push(format!("<< /Length {} >>\nstream\n{stream}\nendstream", stream.len()));
    }
    let (mut file, mut places) = ("%PDF-1.4\n".to_owned(), "0000000000 65535 f \n".to_owned());
    for (at, object) in objects.iter().enumerate() {
        places += &format!("{:010} 00000 n \n", file.len());
        file += &format!("{} 0 obj\n{object}\nendobj\n", at + 1);
    }
    let (size, start) = (objects.len() + 1, file.len());
    format!(
        "{file}xref\n0 {size}\n{places}trailer\n<< /Size {size} /Root 1 0 R >>\nstartxref\n{start}\n%%EOF\n"
    )
}

/// The rows of a line in the font's encoding. They end at spaces if they can, and keep its indent.
fn wrapped(line: &str) -> Vec<Vec<u8>> {
    let encoded = |letter: char| match u8::try_from(letter) {
        Ok(byte) if !letter.is_control() => vec![byte],
        _ => letter.escape_default().to_string().into_bytes(),
    };
    let indent = (line.len() - line.trim_start_matches(' ').len() + 2).min(COLUMNS / 2);
    let mut rows: Vec<Vec<u8>> = Vec::new();
    for part in line.split('\n') {
        let bytes = Vec::from_iter(part.trim_end_matches('\r').chars().flat_map(encoded));
        let mut rest = bytes.as_slice();
        loop {
            let mut row = vec![b' '; if rows.is_empty() { 0 } else { indent }];
            let room = COLUMNS - row.len();
            let end = match rest.get(..room).filter(|_| rest.len() > room) {
                Some(full) => full.iter().rposition(|it| *it == b' ').map_or(room, |at| at + 1),
                None => rest.len(),
            };
            row.extend_from_slice(&rest[..end]);
            rows.push(row);
            rest = &rest[end..];
            if rest.is_empty() {
                break;
            }
        }
    }
    rows
}
