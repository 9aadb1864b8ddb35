//! A report as text for a terminal with 80 columns, and as CSV for spreadsheets and scripts.

use core::fmt::Write as _;

use super::format::{bytes, column_percent, grouped, number, printable, with_unit};
use super::{Point, Report, RoundRow, Verdict, format};

/// Columns of the terminal.
const WIDTH: usize = 80;
/// The column in which the text of a section begins.
const INDENT: usize = 10;
/// How many rounds are shown at most: the first and the last ones.
const MAX_ROUNDS: usize = 9;
/// How many faults, notes and broken invariants are shown at most.
const MAX_LINES: usize = 5;
/// Columns of the bar of a round.
const BAR: usize = 16;

/// The report as text of about 40 lines.
#[must_use]
pub fn table(report: &Report) -> String {
    let mut out = String::new();
    let verdict = format::verdict(report.verdict);
    let summary = format::summary(report);
    wrapped(&mut out, "", &[format!("{verdict}: {summary}")], "");
    if let Some(why) = report.failure() {
        out.push('\n');
        wrapped(&mut out, "Failed", &[why], "");
    }
    out.push('\n');
    let setup: Vec<String> =
        format::setup(report).iter().map(|(n, v)| format!("{n} {v}")).collect();
    wrapped(&mut out, "Setup", &setup, ", ");
    let result: Vec<String> =
        format::result(report).iter().map(|(n, v)| format!("{n} {v}")).collect();
    wrapped(&mut out, "Result", &result, ", ");
    wrapped(&mut out, "Trace", core::slice::from_ref(&report.trace_hash), "");
    targets(&mut out, report);
    rounds(&mut out, report);
    list(&mut out, "Faults", report.faults.iter().map(fault));
    list(&mut out, "Broken", report.broken.iter().cloned());
    list(&mut out, "Notes", report.notes.iter().cloned());
    if report.verdict == Verdict::Fail {
        let _ = write!(out, "\nTo see it again:\n  {}\n", printable(&report.reproduce));
    }
    out
}

fn targets(out: &mut String, report: &Report) {
    if report.targets.is_empty() {
        return;
    }
    let _ = writeln!(out, "\n{:<36} {:>9} {:>18}", "Targets", "measured", "bound");
    for target in &report.targets {
        let mark = if target.held { '✓' } else { '✗' };
        let measured = with_unit(target.measured, &target.unit);
        let name = fitted(&target.name, 32);
        let bound = format::bound(target);
        let outcome = format::outcome(target);
        let _ = writeln!(out, "  {mark} {name:<32} {measured:>9} {bound:>18}  {outcome}");
    }
}

fn rounds(out: &mut String, report: &Report) {
    let rows = &report.per_round;
    if rows.is_empty() {
        return;
    }
    let _ = writeln!(
        out,
        "\n{:<5}  {:<16} {:>9}  {:>10}  {:>11} {:>8} {:>10}",
        "Round",
        "",
        format::informed(report),
        "theory",
        "messages",
        "copies",
        "bytes"
    );
    let (first, last) = if rows.len() > MAX_ROUNDS {
        rows.split_at(MAX_ROUNDS * 2 / 3)
    } else {
        rows.split_at(rows.len())
    };
    for row in first {
        round(out, row);
    }
    let hidden = rows.len().saturating_sub(MAX_ROUNDS);
    if hidden > 0 {
        let _ = writeln!(out, "  ...  {} more", grouped(hidden as i128));
    }
    for row in last.iter().skip(hidden) {
        round(out, row);
    }
}

fn round(out: &mut String, row: &RoundRow) {
    let share = row.share();
    let _ = writeln!(
        out,
        "{:>5}  {} {:>9}  {:>10}  {:>11} {:>8} {:>10}",
        row.round,
        bar(share),
        column_percent(share),
        row.theory.map_or("–".into(), column_percent),
        grouped(row.messages.into()),
        number(row.copies as f64),
        bytes(row.bytes as f64)
    );
}

/// A bar in steps of an eighth of a column.
fn bar(share: f64) -> String {
    let eighths = ['▏', '▎', '▍', '▌', '▋', '▊', '▉'];
    // Only a share of 1 fills the bar, and only 0 leaves it empty.
    let filled = (share.clamp(0.0, 1.0) * (BAR * 8) as f64) as usize;
    let filled = if share > 0.0 && filled == 0 { 1 } else { filled };
    let mut out = "█".repeat(filled / 8);
    if let Some(part) = (filled % 8).checked_sub(1) {
        out.push(eighths[part]);
    }
    let used = filled.div_ceil(8);
    out.extend(core::iter::repeat_n('·', BAR - used));
    out
}

fn fault(span: &super::FaultSpan) -> String {
    let from = with_unit(span.from_ms, "ms");
    let until = span.until_ms.map_or("the end".into(), |ms| with_unit(ms, "ms"));
    format!("{from} to {until}: {}", span.what)
}

/// A section with one paragraph for each entry, if there are any.
fn list(out: &mut String, title: &str, entries: impl ExactSizeIterator<Item = String>) {
    let hidden = entries.len().saturating_sub(MAX_LINES);
    for (i, entry) in entries.take(MAX_LINES).enumerate() {
        if i == 0 {
            out.push('\n');
        }
        wrapped(out, if i == 0 { title } else { "" }, &[entry], "");
    }
    if hidden > 0 {
        let _ = writeln!(out, "{:INDENT$}... and {hidden} more", "");
    }
}

/// Writes `parts` after the title, with `joint` between them. Lines break between parts, or at
/// spaces if there is only one part. The text is indented, except at the beginning of the report.
fn wrapped(out: &mut String, title: &str, parts: &[String], joint: &str) {
    let flush = title.is_empty() && out.is_empty();
    let indent = if flush { 0 } else { INDENT };
    let mut line = format!("{title:<indent$}");
    let pieces: Vec<String> = match parts {
        [one] => printable(one).split_inclusive(' ').map(String::from).collect(),
        _ => {
            let last = parts.len().saturating_sub(1);
            let joined =
                |(i, part): (usize, &String)| printable(part) + if i == last { "" } else { joint };
            parts.iter().enumerate().map(joined).collect()
        }
    };
    for piece in pieces {
        let columns = line.chars().count() + piece.trim_end().chars().count();
        if columns > WIDTH && line.chars().count() > indent {
            out.push_str(line.trim_end());
            out.push('\n');
            line = " ".repeat(indent);
        }
        line += &piece;
    }
    out.push_str(line.trim_end());
    out.push('\n');
}

/// The text, shortened to `columns`.
fn fitted(text: &str, columns: usize) -> String {
    let text = printable(text);
    if text.chars().count() <= columns {
        return text;
    }
    text.chars().take(columns - 1).chain(['…']).collect()
}

/// The report as one CSV table (RFC 4180). The first column tells the kind of a row: a round, a
/// point of the curve, or a point of a region's curve. Columns that do not apply are empty.
#[must_use]
pub fn csv(report: &Report) -> String {
    let mut out = String::from(
        "kind,region,agents,round,ms,informed,informed_nodes,messages,copies,bytes,theory\n",
    );
    for row in &report.per_round {
        let end = u64::from(row.round) * report.setup.interval_ms;
        let theory = row.theory.map(|share| share.to_string()).unwrap_or_default();
        let _ = writeln!(
            out,
            "round,,,{},{end},,{},{},{},{},{theory}",
            row.round, row.informed, row.messages, row.copies, row.bytes
        );
    }
    csv_points(&mut out, "curve,,", &report.curve);
    for region in &report.regions {
        let name = if region.name.contains([',', '"', '\n', '\r']) {
            format!("\"{}\"", region.name.replace('"', "\"\""))
        } else {
            region.name.clone()
        };
        csv_points(&mut out, &format!("region,{name},{}", region.agents), &region.curve);
    }
    out
}

fn csv_points(out: &mut String, start: &str, points: &[Point]) {
    for point in points {
        let _ = writeln!(out, "{start},,{},{},,,,,", point.ms, point.informed);
    }
}
