//! Formats numbers with their units, and the texts that the table, the page and the comparison
//! share. NaN is shown as a dash, because reports are also read from files.

use super::{Point, Report, Target, Verdict};

/// `1,234,567`.
pub(super) fn grouped(value: i128) -> String {
    let digits = value.unsigned_abs().to_string();
    let mut out = String::with_capacity(digits.len() + digits.len() / 3 + 1);
    if value < 0 {
        out.push('−');
    }
    for (i, digit) in digits.chars().enumerate() {
        if i > 0 && (digits.len() - i).is_multiple_of(3) {
            out.push(',');
        }
        out.push(digit);
    }
    out
}

/// `0.0400`, `1.32`, `45.7` or `1,235`: three significant digits, and all digits of larger numbers.
pub(super) fn number(value: f64) -> String {
    if !value.is_finite() {
        return "–".into();
    }
    let size = value.abs();
    if value == value.trunc() || size >= 999.5 {
        return grouped(value.round() as i128);
    }
    let decimals = if size >= 99.95 {
        0
    } else if size >= 9.995 {
        1
    } else if size >= 0.0995 {
        2
    } else {
        4
    };
    let text = format!("{value:.decimals$}");
    text.replacen('-', "−", 1)
}

/// `1.23 M`.
pub(super) fn short(value: f64) -> String {
    let steps = [(1e9, " G"), (1e6, " M"), (1e4, " k")];
    match steps.into_iter().find(|(at, _)| value.abs() >= *at && value.is_finite()) {
        Some((1e4, unit)) => number(value / 1e3) + unit,
        Some((at, unit)) => number(value / at) + unit,
        None => number(value),
    }
}

/// `33.3 %`. Only a share of exactly 1 is `100 %`, so that one missing node of a million is
/// visible.
pub(super) fn percent(share: f64) -> String {
    let value = share * 100.0;
    if !value.is_finite() {
        return "–".into();
    }
    let exact = value == 0.0 || value == 100.0;
    let text = if exact {
        format!("{value:.0}")
    } else if value < 0.1 {
        format!("{:.4}", value.max(0.0001))
    } else if value > 99.9 && value < 100.0 {
        format!("{:.4}", value.min(99.9999))
    } else {
        format!("{value:.1}")
    };
    let trimmed = if text.contains('.') { text.trim_end_matches('0') } else { &text };
    format!("{} %", trimmed.trim_end_matches('.'))
}

/// `33.3 %` with exactly one decimal, for columns.
pub(super) fn column_percent(share: f64) -> String {
    let value = share * 100.0;
    match value {
        _ if !value.is_finite() => "–".into(),
        _ if value > 0.0 && value < 0.1 => "< 0.1 %".into(),
        _ if value > 99.9 && value < 100.0 => "99.9 %".into(),
        _ => format!("{value:.1} %"),
    }
}

/// `812 B`, `4.2 KiB`, `1.6 GiB`.
pub(super) fn bytes(value: f64) -> String {
    let units = ["B", "KiB", "MiB", "GiB", "TiB"];
    let mut value = value;
    let mut unit = 0;
    while value.abs() >= 1_024.0 && unit + 1 < units.len() {
        value /= 1_024.0;
        unit += 1;
    }
    let text = if unit == 0 && value.is_finite() {
        grouped(value.round() as i128)
    } else if value.is_finite() {
        format!("{value:.1}")
    } else {
        "–".into()
    };
    format!("{text} {}", units[unit])
}

/// `583 ms`, `1.24 s`.
pub(super) fn time(ms: f64) -> String {
    if ms.is_finite() && ms.abs() >= 1_000.0 {
        format!("{} s", number(ms / 1_000.0))
    } else {
        format!("{} ms", number(ms))
    }
}

/// A value in the unit of a [`Target`].
pub(super) fn with_unit(value: f64, unit: &str) -> String {
    match unit {
        "ms" => time(value),
        "bytes" => bytes(value),
        "share" => percent(value),
        "" | "rounds" | "copies" => number(value),
        _ => format!("{} {unit}", number(value)),
    }
}

/// `1 round`, `1,200 nodes`.
pub(crate) fn count(n: u64, word: &str) -> String {
    format!("{} {word}{}", grouped(i128::from(n)), if n == 1 { "" } else { "s" })
}

/// `text` as one word of a POSIX shell, quoted if necessary.
#[must_use]
pub fn shell_word(text: &str) -> String {
    // A shell cannot pass this byte, and no file name contains it.
    let text = text.replace('\0', "");
    shlex::try_quote(&text).map(Into::into).unwrap_or_default()
}

/// Replaces control characters, because names come from files and could move the cursor or colour
/// the terminal.
pub(super) fn printable(text: &str) -> String {
    text.chars().map(|c| if c.is_control() { ' ' } else { c }).collect()
}

/// The setup of a run: names and values.
pub(super) fn setup(report: &Report) -> Vec<(&'static str, String)> {
    let setup = &report.setup;
    let adversaries = setup.adversaries.iter();
    let adversaries: Vec<String> =
        adversaries.map(|(kind, share)| format!("{kind} {}", percent(*share))).collect();
    let adversaries = if adversaries.is_empty() { "none".into() } else { adversaries.join(", ") };
    vec![
        ("scenario", setup.scenario.clone()),
        ("nodes", grouped(report.agents.into())),
        ("seed", setup.seed.to_string()),
        ("fanout", setup.fanout.to_string()),
        ("interval", format!("{} ms", grouped(setup.interval_ms.into()))),
        ("lanes", setup.lanes.clone()),
        ("latency", setup.latency.clone()),
        ("loss", percent(setup.loss)),
        ("adversaries", adversaries),
        ("warm-up", count(setup.warm_up.into(), "update")),
        ("inputs", setup.inputs.clone()),
        ("threads", setup.threads.to_string()),
        ("version", setup.version.clone()),
    ]
}

/// The results of a run: names and values.
pub(super) fn result(report: &Report) -> Vec<(&'static str, String)> {
    vec![
        (informed(report), percent(report.informed)),
        ("rounds", grouped(report.rounds.into())),
        ("simulated time", time(report.sim_ms as f64)),
        ("copies a node", number(report.copies_per_agent)),
        ("bytes a node", bytes(report.bytes_per_agent)),
        ("events", short(report.events as f64)),
        ("events a CPU second", short(report.events_per_cpu_s)),
        ("CPU", time(report.cpu_s * 1_000.0)),
        ("memory", bytes(report.rss_bytes as f64)),
    ]
}

/// The word for the nodes that a report counts: a scenario measures agreement, not one update.
pub(super) const fn informed(report: &Report) -> &'static str {
    if report.aftermath.is_some() { "agreeing" } else { "informed" }
}

pub(super) const fn verdict(verdict: Verdict) -> &'static str {
    match verdict {
        Verdict::Pass => "passed",
        Verdict::Fail => "FAILED",
    }
}

/// The result in one sentence, without the full stop.
pub(super) fn summary(report: &Report) -> String {
    let took = time(report.sim_ms as f64);
    let share = percent(report.informed);
    if let Some(aftermath) = &report.aftermath {
        return match aftermath.agreed_after_ms {
            Some(ms) => format!("one state {} after the faults", time(ms as f64)),
            None => {
                format!(
                    "no one state within {took} of the faults: {share} of the honest nodes agree"
                )
            }
        };
    }
    let rounds = count(report.rounds.into(), "round");
    let who = if report.informed >= 1.0 {
        "every honest node".into()
    } else {
        format!("{share} of the honest nodes")
    };
    format!("{who} had the update after {rounds}, {took}")
}

impl Report {
    /// Why the run failed, if it did.
    #[must_use]
    pub fn failure(&self) -> Option<String> {
        let missed = self.targets.iter().filter(|target| target.required && !target.held);
        let missed = missed.map(|target| {
            let measured = with_unit(target.measured, &target.unit);
            format!("{} {measured}, {}", target.name, bound(target))
        });
        let missed: Vec<String> = missed.collect();
        let broken = match self.broken.len() {
            0 => None,
            1 => Some("an invariant broke".to_owned()),
            n => Some(format!("{n} invariants broke")),
        };
        let missed = (!missed.is_empty()).then(|| format!("missed: {}", missed.join("; ")));
        let parts: Vec<String> = broken.into_iter().chain(missed).collect();
        (self.verdict == Verdict::Fail).then(|| parts.join("; "))
    }
}

/// `at most 13`, `at least 100 %`.
pub(super) fn bound(target: &Target) -> String {
    let least = if target.at_least { "at least" } else { "at most" };
    format!("{least} {}", with_unit(target.bound, &target.unit))
}

pub(super) const fn outcome(target: &Target) -> &'static str {
    match (target.held, target.required) {
        (true, true) => "held",
        (true, false) => "goal reached",
        (false, true) => "MISSED",
        (false, false) => "goal missed",
    }
}

/// When a curve first reached a share.
pub(super) fn time_of(curve: &[Point], share: f64) -> Option<f64> {
    curve.iter().find(|point| point.informed >= share).map(|point| point.ms)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shell_reads_a_quoted_word_as_it_was() {
        for text in ["lan", "", "a file.toml", "it's", "$(rm x) `x` \\ \" ; &", "neue\nzeile", "ä"]
        {
            assert_eq!(shlex::split(&shell_word(text)), Some(vec![text.to_owned()]));
        }
        assert_eq!(shell_word("10-50ms"), "10-50ms");
    }

    #[test]
    fn numbers_have_three_digits_and_are_grouped() {
        let shown = [0.0, 7.0, 0.04, 1.316, 45.67, 999.9, 1_234.5, -2.5, f64::NAN].map(number);
        let expected = ["0", "7", "0.0400", "1.32", "45.7", "1,000", "1,235", "−2.50", "–"];
        assert_eq!(shown, expected);
        assert_eq!(grouped(-1_234_567), "−1,234,567");
        assert_eq!(
            [999.0, 12_300.0, 5_150_000.0, 2e9].map(short),
            ["999", "12.3 k", "5.15 M", "2 G"]
        );
    }

    #[test]
    fn only_a_share_of_one_is_100_percent() {
        let shown = [0.0, 0.1, 0.333, 0.999_999, 0.999_999_999, 1.0, 1e-9].map(percent);
        assert_eq!(shown, ["0 %", "10 %", "33.3 %", "99.9999 %", "99.9999 %", "100 %", "0.0001 %"]);
    }

    #[test]
    fn shares_in_columns_have_one_decimal() {
        let shown = [0.0, 0.000_1, 0.34, 0.999_99, 1.0].map(column_percent);
        assert_eq!(shown, ["0.0 %", "< 0.1 %", "34.0 %", "99.9 %", "100.0 %"]);
    }

    #[test]
    fn sizes_and_times_have_suitable_units() {
        assert_eq!([812.4, 4_300.0, 1.7e9].map(bytes), ["812 B", "4.2 KiB", "1.6 GiB"]);
        assert_eq!([583.0, 1_240.0, 30_000.0].map(time), ["583 ms", "1.24 s", "30 s"]);
        assert_eq!(with_unit(3.5, "copies"), "3.50");
        assert_eq!(with_unit(3.0, "links"), "3 links");
        assert_eq!(
            (count(1, "round"), count(1_200, "node")),
            ("1 round".into(), "1,200 nodes".into())
        );
    }
}
