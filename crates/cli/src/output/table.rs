//! Aligns rows of text in columns.

/// A longer cell does not widen its column.
const MAX_COLUMN_WIDTH: usize = 120;
pub(crate) const GAP: &str = "  ";

/// The aligned `rows` below their `titles`.
pub(crate) fn table<const N: usize>(
    titles: [&str; N],
    rows: impl Iterator<Item = [String; N]>,
) -> String {
    let mut all = vec![titles.map(String::from)];
    all.extend(rows);
    aligned(&all)
}

pub(crate) fn aligned<const N: usize>(rows: &[[String; N]]) -> String {
    align_cells(rows.as_flattened(), N)
}

/// This is not generic, so that it is compiled once.
fn align_cells(cells: &[String], columns: usize) -> String {
    let mut widths = vec![0; columns];
    for (at, cell) in cells.iter().enumerate() {
        let width = &mut widths[at % columns];
        *width = cell.chars().count().min(MAX_COLUMN_WIDTH).max(*width);
    }
    let line = |row: &[String]| {
        let cells = row.iter().zip(&widths).map(|(cell, &width)| format!("{cell:width$}{GAP}"));
        format!("{}\n", cells.collect::<String>().trim_end())
    };
    cells.chunks(columns).map(line).collect()
}
