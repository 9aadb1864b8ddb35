//! The share of informed nodes over time as an SVG chart, with the expected share, the bound on
//! rounds and the faults.

use core::fmt::Write as _;

use super::Report;
use super::format::{percent, time};

const WIDTH: f64 = 880.0;
const HEIGHT: f64 = 330.0;
/// The edges of the plot.
const LEFT: f64 = 50.0;
const RIGHT: f64 = WIDTH - 30.0;
const TOP: f64 = 10.0;
const BOTTOM: f64 = HEIGHT - 46.0;
/// The maximum number of ticks on the time axis, besides the one at 0.
const MARKS: f64 = 8.0;

/// Writes the chart of a report that has a curve.
pub(super) fn chart(out: &mut String, report: &Report) {
    let Some(last) = report.curve.last() else { return };
    let interval = report.setup.interval_ms as f64;
    let longest = last.ms.max(report.per_round.len() as f64 * interval).max(1.0);
    let x = |ms: f64| LEFT + (RIGHT - LEFT) * within(ms / longest);
    let _ = writeln!(
        out,
        "<figure>\n<svg viewBox=\"0 0 {WIDTH} {HEIGHT}\" role=\"img\" \
         aria-label=\"Share of the honest nodes over time\">"
    );
    for fault in report.faults.iter().filter(|fault| fault.from_ms > 0.0) {
        let from = x(fault.from_ms);
        let width = (x(fault.until_ms.unwrap_or(longest)) - from).max(2.0);
        let height = BOTTOM - TOP;
        let _ = writeln!(
            out,
            "<rect class=\"fault\" x=\"{from:.1}\" y=\"{TOP}\" width=\"{width:.1}\" \
             height=\"{height}\"/>"
        );
    }
    axes(out, longest, x);
    for target in &report.targets {
        let ms = target.bound * report.round_ms as f64;
        if target.required && target.unit == "rounds" && ms <= longest {
            let _ = writeln!(out, "<path class=\"bound\" d=\"M{:.1} {TOP}V{BOTTOM}\"/>", x(ms));
        }
    }
    let start = (0.0, 1.0 / f64::from(report.agents.max(1)));
    let theory = report.per_round.iter();
    let theory = theory.filter_map(|row| Some((f64::from(row.round) * interval, row.theory?)));
    let mut theory: Vec<(f64, f64)> = theory.collect();
    if !theory.is_empty() {
        theory.insert(0, start);
        let _ = writeln!(out, "<path class=\"theory\" d=\"{}\"/>", path(&theory, x));
    }
    let mut measured: Vec<(f64, f64)> = Vec::new();
    for point in &report.curve {
        // A step curve: each share holds until the next point.
        measured.extend(measured.last().map(|(_, before)| (point.ms, *before)));
        measured.push((point.ms, point.informed));
    }
    measured.push((longest, last.informed));
    let _ = writeln!(out, "<path class=\"measured\" d=\"{}\"/>\n</svg>", path(&measured, x));
    let caption = if report.aftermath.is_some() {
        "Share of the honest nodes that hold the state that most of them hold, from the start."
    } else {
        "Share of the honest nodes that have the update, from the write. Dashed: the expected \
         share with push-pull and this fanout, without faults. Vertical line: the bound on rounds."
    };
    let _ = writeln!(
        out,
        "<figcaption>{caption} Shaded: faults that began later.</figcaption>\n</figure>"
    );
}

fn axes(out: &mut String, longest: f64, x: impl Fn(f64) -> f64) {
    for share in [0.0, 0.25, 0.5, 0.75, 1.0] {
        let y = y(share);
        let _ = writeln!(
            out,
            "<path class=\"grid\" d=\"M{LEFT} {y:.1}H{RIGHT}\"/>\
             <text class=\"end\" x=\"{}\" y=\"{:.1}\">{}</text>",
            LEFT - 7.0,
            y + 4.0,
            percent(share)
        );
    }
    let step = step(longest);
    for mark in (0..=MARKS as u32).map(|i| f64::from(i) * step).filter(|ms| *ms <= longest) {
        let _ = writeln!(
            out,
            "<text class=\"middle\" x=\"{:.1}\" y=\"{}\">{}</text>",
            x(mark),
            BOTTOM + 20.0,
            time(mark)
        );
    }
}

/// The spacing of the ticks on an axis up to `max`: 1, 2 or 5 times a power of ten.
fn step(max: f64) -> f64 {
    let min = max / MARKS;
    let power = 10f64.powf(min.log10().floor());
    let steps = [1.0, 2.0, 5.0].map(|digit| digit * power);
    steps.into_iter().find(|step| *step >= min).unwrap_or(10.0 * power)
}

fn path(points: &[(f64, f64)], x: impl Fn(f64) -> f64) -> String {
    let point = |(ms, share): &(f64, f64)| format!("{:.1} {:.1}", x(*ms), y(*share));
    let points: Vec<String> = points.iter().map(point).collect();
    format!("M{}", points.join("L"))
}

fn y(share: f64) -> f64 {
    BOTTOM - (BOTTOM - TOP) * within(share)
}

/// `value` within 0-1, or 0 if it is not a number.
fn within(value: f64) -> f64 {
    if value.is_nan() { 0.0 } else { value.clamp(0.0, 1.0) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn marks_are_round_and_few() {
        assert_eq!([80.0, 600.0, 30_000.0].map(step), [10.0, 100.0, 5_000.0]);
        for max in [1.0, 3.0, 9.99, 12_345.0] {
            assert!((2.0..=MARKS).contains(&(max / step(max))), "{max}");
        }
    }
}
