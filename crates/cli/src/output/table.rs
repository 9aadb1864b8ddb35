//! The writer of tables. It aligns cells by their display width, because a character can take two
//! columns of a terminal, or none.

use unicode_width::UnicodeWidthStr;

use super::formatting::ELLIPSIS;
use super::terminal::safe;

/// In a table with the default layout, a longer cell does not widen its column.
pub(crate) const MAX_COLUMN_WIDTH: usize = 120;
/// The default space between two columns.
pub(crate) const GAP: &str = "  ";

/// The layout of a column. By default, it is as wide as its widest cell.
#[derive(Clone, Copy)]
pub(crate) struct Column {
    is_right_aligned: bool,
    min_width: usize,
    max_width: usize,
    /// What follows each cell.
    gap: &'static str,
}

impl Column {
    pub(crate) const LEFT: Self =
        Column { is_right_aligned: false, min_width: 0, max_width: usize::MAX, gap: GAP };
    pub(crate) const RIGHT: Self = Column { is_right_aligned: true, ..Self::LEFT };

    pub(crate) const fn at_least(self, min_width: usize) -> Self {
        Column { min_width, ..self }
    }

    /// A wider cell is not cut. It moves the rest of its own row.
    pub(crate) const fn at_most(self, max_width: usize) -> Self {
        Column { max_width, ..self }
    }

    /// Only one space follows the column.
    pub(crate) const fn tight(self) -> Self {
        Column { gap: " ", ..self }
    }
}

/// The `rows` below their `titles`, in the default layout.
pub(crate) fn table<const N: usize>(
    titles: [&str; N],
    rows: impl Iterator<Item = [String; N]>,
) -> String {
    let mut with_titles = vec![titles.map(String::from)];
    with_titles.extend(rows);
    aligned(&with_titles)
}

/// The `rows` in the default layout.
pub(crate) fn aligned<const N: usize>(rows: &[[String; N]]) -> String {
    in_columns([Column::LEFT.at_most(MAX_COLUMN_WIDTH); N], rows)
}

/// A line for each of the `rows`, without spaces at its end.
pub(crate) fn in_columns<const N: usize>(columns: [Column; N], rows: &[[String; N]]) -> String {
    align_cells(&columns, rows.as_flattened())
}

/// This is not generic, so that it is compiled once.
fn align_cells(columns: &[Column], cells: &[String]) -> String {
    let mut widths: Vec<usize> = columns.iter().map(|column| column.min_width).collect();
    for row in cells.chunks(columns.len()) {
        for (at, cell) in row.iter().enumerate() {
            widths[at] = widths[at].max(display_width(cell)).min(columns[at].max_width);
        }
    }

    let mut out = String::new();
    for row in cells.chunks(columns.len()) {
        let mut line = String::new();
        for (at, cell) in row.iter().enumerate() {
            let padding = " ".repeat(widths[at].saturating_sub(display_width(cell)));
            if columns[at].is_right_aligned {
                line += &padding;
                line += cell;
            } else {
                line += cell;
                line += &padding;
            }
            line += columns[at].gap;
        }
        out += line.trim_end();
        out.push('\n');
    }
    out
}

/// The columns of a terminal that `text` takes, with the escapes that printing adds.
pub(crate) fn display_width(text: &str) -> usize {
    safe(text).width()
}

/// Combining characters take no column, so their number has a limit of its own.
fn fits(text: &str, width: usize) -> bool {
    display_width(text) <= width && text.chars().count() <= width.saturating_mul(4)
}

/// Replaces the end of `text` by an ellipsis, if it is wider than `max_width`.
pub(crate) fn cut_end(text: &str, max_width: usize) -> String {
    if fits(text, max_width) {
        return text.into();
    }

    let room = max_width.saturating_sub(ELLIPSIS.len());
    let ends: Vec<usize> = text.char_indices().map(|(at, _)| at).collect();
    let fitting = ends.partition_point(|&end| fits(&text[..end], room));
    format!("{}{ELLIPSIS}", &text[..ends[fitting.saturating_sub(1)]])
}

/// Replaces the start of `text` by an ellipsis, if it is wider than `max_width`.
pub(crate) fn cut_start(text: &str, max_width: usize) -> String {
    if fits(text, max_width) {
        return text.into();
    }

    let room = max_width.saturating_sub(ELLIPSIS.len());
    let starts: Vec<usize> = text.char_indices().map(|(at, _)| at).collect();
    let too_wide = starts.partition_point(|&start| !fits(&text[start..], room));
    let kept = starts.get(too_wide).map_or("", |&start| &text[start..]);
    format!("{ELLIPSIS}{kept}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_text_without_width_is_cut_too() {
        let text = "\u{301}".repeat(1_000);
        for cut in [cut_end(&text, 10), cut_start(&text, 10)] {
            assert!(cut.chars().count() <= 40 && cut.contains(ELLIPSIS));
        }
    }

    #[test]
    fn wide_and_combining_characters_do_not_shift_a_column() {
        let rows = ["東京都", "e\u{301}", "ada"].map(|name| [name, "x"].map(String::from));
        assert_eq!(aligned(&rows), "東京都  x\ne\u{301}       x\nada     x\n");
    }

    #[test]
    fn a_column_grows_from_its_minimum_to_its_maximum() {
        let columns = [Column::LEFT.at_least(3).at_most(5).tight(), Column::RIGHT];
        let rows = [["a", "1"], ["abcd", "22"], ["abcdefg", "3"]].map(|row| row.map(String::from));
        assert_eq!(in_columns(columns, &rows[..1]), "a   1\n");
        assert_eq!(in_columns(columns, &rows[..2]), "a     1\nabcd 22\n");
        assert_eq!(in_columns(columns, &rows), "a      1\nabcd  22\nabcdefg  3\n");
    }

    #[test]
    fn a_cell_is_cut_by_its_display_width() {
        assert_eq!(cut_end("一二三四五", 10), "一二三四五");
        assert_eq!(cut_end("一二三四五", 8), "一二...");
        assert_eq!(cut_start("一二三四五", 8), "...四五");
        assert_eq!([cut_end("一二三", 4), cut_start("一二三", 4)], ["..."; 2]);
    }
}
