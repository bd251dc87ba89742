//! Writes lines of text as a PDF, in a standard font that every viewer has.

/// The number of columns and rows of 9-point text that fit on an A4 page.
const COLUMNS: usize = 90;
const ROWS: usize = 62;

/// Renders the PDF. The font covers only Latin-1, so other characters appear as `\u{NUMBER}`.
pub(super) fn render(lines: &[String]) -> String {
    let rows = Vec::from_iter(lines.iter().flat_map(|line| wrap_line(line)));
    let page_count = rows.len().div_ceil(ROWS);
    // Objects 1 to 3 are the catalog, the page tree and the font. Each page then adds two objects:
    // the page and its content stream.
    let page_refs = Vec::from_iter((0..page_count).map(|page| format!("{} 0 R", 4 + 2 * page)));
    let mut objects = vec![
        "<< /Type /Catalog /Pages 2 0 R >>".to_owned(),
        format!("<< /Type /Pages /Count {page_count} /Kids [{}] >>", page_refs.join(" ")),
        "<< /Type /Font /Subtype /Type1 /BaseFont /Courier /Encoding /WinAnsiEncoding >>"
            .to_owned(),
    ];

    for page in rows.chunks(ROWS) {
        objects.push(format!(
            "<< /Type /Page /Parent 2 0 R /MediaBox [0 0 595 842] /Resources << /Font << /F 3 0 R >> >> /Contents {} 0 R >>",
            objects.len() + 2
        ));
        let text_operators =
            Vec::from_iter(page.iter().map(|row| format!("<{}> '\n", api::hex(row))));
        // Use a 9-point font with 12-point line spacing, starting at the top left margin.
        let stream = format!("BT /F 9 Tf 12 TL 54 798 Td\n{}ET", text_operators.concat());
        objects.push(format!("<< /Length {} >>\nstream\n{stream}\nendstream", stream.len()));
    }

    let mut file = "%PDF-1.4\n".to_owned();
    let mut xref_table = "0000000000 65535 f \n".to_owned();
    for (index, object) in objects.iter().enumerate() {
        xref_table += &format!("{:010} 00000 n \n", file.len());
        file += &format!("{} 0 obj\n{object}\nendobj\n", index + 1);
    }

    let size = objects.len() + 1;
    let xref_offset = file.len();
    format!(
        "{file}xref\n0 {size}\n{xref_table}trailer\n<< /Size {size} /Root 1 0 R >>\nstartxref\n{xref_offset}\n%%EOF\n"
    )
}

/// Encodes a line for the font and wraps it, at spaces where possible. Continuation rows stay
/// indented.
fn wrap_line(line: &str) -> Vec<Vec<u8>> {
    let encode = |character: char| match u8::try_from(character) {
        Ok(byte) if !character.is_control() => vec![byte],
        _ => character.escape_default().to_string().into_bytes(),
    };
    let indent = (line.len() - line.trim_start_matches(' ').len() + 2).min(COLUMNS / 2);

    let mut rows: Vec<Vec<u8>> = Vec::new();
    for part in line.split('\n') {
        let bytes = Vec::from_iter(part.trim_end_matches('\r').chars().flat_map(encode));
        let mut rest = bytes.as_slice();
        loop {
            let mut row = vec![b' '; if rows.is_empty() { 0 } else { indent }];
            let width = COLUMNS - row.len();
            let end = match rest.get(..width).filter(|_| rest.len() > width) {
                Some(full_row) => {
                    full_row.iter().rposition(|it| *it == b' ').map_or(width, |index| index + 1)
                }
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
