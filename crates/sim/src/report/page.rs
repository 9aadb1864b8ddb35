//! A report as one HTML page, which needs no network, script or font.

use core::fmt::{self, Display, Write as _};

use super::format::{bytes, column_percent, count, grouped, percent, time, with_unit};
use super::{Point, Report, Verdict, chart, format};

const STYLE: &str = include_str!("style.css");
/// The Content Security Policy: inline style only, and no script, image or request.
const POLICY: &str = "default-src 'none'; style-src 'unsafe-inline'";

/// Displays text escaped for HTML, including quoted attributes.
struct Escaped<'a>(&'a str);

impl Display for Escaped<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for c in self.0.chars() {
            match c {
                '&' => f.write_str("&amp;")?,
                '<' => f.write_str("&lt;")?,
                '>' => f.write_str("&gt;")?,
                '"' => f.write_str("&quot;")?,
                '\'' => f.write_str("&#39;")?,
                _ if c.is_control() => f.write_char(' ')?,
                _ => f.write_char(c)?,
            }
        }
        Ok(())
    }
}

/// The report as an HTML page.
#[must_use]
pub fn page(report: &Report) -> String {
    let mut out = String::new();
    header(&mut out, report);
    let targets = report.targets.iter().map(|target| {
        let measured = with_unit(target.measured, &target.unit);
        [target.name.clone(), measured, format::bound(target), format::outcome(target).into()]
    });
    table(&mut out, "Targets", ["Target", "Measured", "Bound", "Outcome"], targets);
    list(&mut out, "Broken invariants", &report.broken);
    pairs(&mut out, "Result", &format::result(report));
    list(&mut out, "Notes", &report.notes);
    out.push_str("<h2>Convergence</h2>\n");
    chart::chart(&mut out, report);
    let faults = report.faults.iter().map(|fault| {
        let until = fault.until_ms.map_or("the end".into(), time);
        [fault.what.clone(), time(fault.from_ms), until]
    });
    table(&mut out, "Faults", ["Fault", "From", "Until"], faults);
    rounds(&mut out, report);
    regions(&mut out, report);
    let mut setup = format::setup(report);
    setup.push(("trace hash", report.trace_hash.clone()));
    pairs(&mut out, "Setup", &setup);
    let _ = writeln!(
        out,
        "<h2>Repeat this run</h2>\n<pre>{}</pre>\n</body>\n</html>",
        Escaped(&report.reproduce)
    );
    out
}

fn header(out: &mut String, report: &Report) {
    let (class, verdict) = match report.verdict {
        Verdict::Pass => ("pass", "Passed"),
        Verdict::Fail => ("fail", "Failed"),
    };
    let scenario = Escaped(&report.setup.scenario);
    let nodes = count(report.agents.into(), "node");
    let _ = write!(
        out,
        "<!doctype html>\n<html lang=\"en\">\n<head>\n<meta charset=\"utf-8\" />\n\
         <meta http-equiv=\"Content-Security-Policy\" content=\"{POLICY}\" />\n\
         <meta name=\"viewport\" content=\"width=device-width, initial-scale=1\" />\n\
         <title>{scenario}, {nodes}: {verdict}</title>\n<style>\n{STYLE}</style>\n</head>\n<body>\n\
         <p>Simulation {scenario}, {nodes}, seed {}</p>\n<h1 class=\"{class}\">{verdict}</h1>\n\
         <p>Result: {}.</p>\n",
        report.setup.seed,
        Escaped(&format::summary(report))
    );
    if let Some(why) = report.failure() {
        let _ = writeln!(out, "<p class=\"fail\">Reason: {}.</p>", Escaped(&why));
    }
}

fn rounds(out: &mut String, report: &Report) {
    let rows = report.per_round.iter().map(|row| {
        [
            row.round.to_string(),
            grouped(row.informed.into()),
            column_percent(row.share()),
            row.theory.map_or("–".into(), column_percent),
            grouped(row.messages.into()),
            grouped(row.copies.into()),
            bytes(row.bytes as f64),
        ]
    });
    let informed = format::informed(report);
    let heads = ["Round", "Nodes", informed, "theory", "Messages", "Copies", "Bytes"];
    table(out, "Rounds", heads, rows);
}

/// A table of when each region had the update or, in a scenario, what share of it agreed.
fn regions(out: &mut String, report: &Report) {
    let scenario = report.aftermath.is_some();
    let rows = report.regions.iter().map(|region| {
        let curve = &region.curve;
        let [a, b, c] = if scenario { shares(curve) } else { times(curve) };
        [region.name.clone(), grouped(region.agents.into()), a, b, c]
    });
    let [a, b, c] = if scenario { ["Least", "Mean", "End"] } else { ["Half", "99 %", "All"] };
    table(out, "Regions", ["Region", "Nodes", a, b, c], rows);
}

fn times(curve: &[Point]) -> [String; 3] {
    [0.5, 0.99, 1.0].map(|share| format::time_of(curve, share).map_or("–".into(), time))
}

fn shares(curve: &[Point]) -> [String; 3] {
    let all = || curve.iter().map(|point| point.informed);
    let mean = all().sum::<f64>() / curve.len().max(1) as f64;
    [all().fold(1.0, f64::min), mean, all().next_back().unwrap_or(0.0)].map(percent)
}

/// A table with a title, if there are any rows.
fn table<const N: usize>(
    out: &mut String,
    title: &str,
    heads: [&str; N],
    rows: impl ExactSizeIterator<Item = [String; N]>,
) {
    if rows.len() == 0 {
        return;
    }
    let heads = heads.map(|head| format!("<th>{head}</th>")).concat();
    let _ = writeln!(out, "<h2>{title}</h2>\n<table>\n<tr>{heads}</tr>");
    for row in rows {
        let cells = row.map(|cell| format!("<td>{}</td>", Escaped(&cell))).concat();
        let _ = writeln!(out, "<tr>{cells}</tr>");
    }
    out.push_str("</table>\n");
}

/// A list with a title, if there are any entries.
fn list(out: &mut String, title: &str, entries: &[String]) {
    if entries.is_empty() {
        return;
    }
    let entries = entries.iter().map(|entry| format!("<li>{}</li>\n", Escaped(entry)));
    let _ = writeln!(out, "<h2>{title}</h2>\n<ul>\n{}</ul>", entries.collect::<String>());
}

fn pairs(out: &mut String, title: &str, pairs: &[(&str, String)]) {
    let pair = |(name, value): &(&str, String)| {
        format!("<div><dt>{name}</dt><dd>{}</dd></div>\n", Escaped(value))
    };
    let pairs: String = pairs.iter().map(pair).collect();
    let _ = writeln!(out, "<h2>{title}</h2>\n<dl>\n{pairs}</dl>");
}
