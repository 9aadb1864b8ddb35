//! Parsing of durations such as `90s` or `1h30m`.

use std::time::Duration;

const NS_PER_S: u128 = 1_000_000_000;
/// The words for each unit, and its nanoseconds.
const UNITS: [(&str, u128); 6] = [
    ("ms msec msecs millisecond milliseconds", 1_000_000),
    ("s sec secs second seconds", NS_PER_S),
    ("m min mins minute minutes", 60 * NS_PER_S),
    ("h hr hrs hour hours", 3_600 * NS_PER_S),
    ("d day days", 86_400 * NS_PER_S),
    ("w wk week weeks", 7 * 86_400 * NS_PER_S),
];

/// The text is not a duration.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("write numbers with the units ms, s, m, h, d or w, such as 90s, 1.5h, 1h30m or 7d")]
#[non_exhaustive]
pub struct NotADuration;

/// Reads numbers with units, from milliseconds to weeks. A unit may be written out, and may have
/// capitals. A lone `M` is refused, because it stands for months in other programs.
///
/// ```
/// # use knhk_mesh_base::clock::duration as knhk_mesh;
/// use std::time::Duration;
/// for text in ["1h30m", "1.5h", "90min", "1 hour, 30 minutes"] {
///     assert_eq!(knhk_mesh::parse_duration(text), Ok(Duration::from_secs(5_400)));
/// }
/// ```
///
/// # Errors
/// [`NotADuration`], also for a number without a unit.
pub fn parse_duration(text: &str) -> Result<Duration, NotADuration> {
    let ns = nanoseconds(text).ok_or(NotADuration)?;
    let seconds = u64::try_from(ns / NS_PER_S).map_err(|_| NotADuration)?;
    Ok(Duration::new(seconds, (ns % NS_PER_S) as u32))
}

fn nanoseconds(text: &str) -> Option<u128> {
    let mut rest = text.trim();
    let mut total = 0_u128;
    let mut last = u128::MAX;
    loop {
        let number = take(&mut rest, |c| c.is_ascii_digit() || c == '.');
        take(&mut rest, char::is_whitespace);
        let word = take(&mut rest, |c| c.is_ascii_alphabetic());
        let matches_word = |words: &str| words.split(' ').any(|one| one.eq_ignore_ascii_case(word));
        let (_, unit) = UNITS.into_iter().find(|(words, _)| matches_word(words))?;
        // Units must decrease, which catches typos such as 1h30h.
        if word == "M" || unit >= last {
            return None;
        }
        let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
        let digits: u128 = format!("{whole}{fraction}").parse().ok()?;
        let divisor = 10_u128.checked_pow(fraction.len().try_into().ok()?)?;
        total = total.checked_add(digits.checked_mul(unit)? / divisor)?;
        last = unit;
        if rest.is_empty() {
            return Some(total);
        }
        take(&mut rest, |c| c.is_whitespace() || c == ',');
    }
}

/// Removes the characters that `is_wanted` accepts from the start of `text`, and returns them.
fn take<'a>(text: &mut &'a str, is_wanted: impl Fn(char) -> bool) -> &'a str {
    let (taken, rest) = text.split_at(text.find(|c| !is_wanted(c)).unwrap_or(text.len()));
    *text = rest;
    taken
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn usual_forms_are_read_exactly_and_unclear_ones_are_refused() {
        for (text, ms) in [
            ("250ms", 250),
            ("0.1s", 100),
            (".5s", 500),
            ("5min", 300_000),
            (" 5 Minutes ", 300_000),
            ("1h 30m", 5_400_000),
            ("1.5H", 5_400_000),
            ("7d", 604_800_000),
            ("1w1d1h1m1s1ms", 694_861_001),
            ("0s", 0),
        ] {
            assert_eq!(parse_duration(text), Ok(Duration::from_millis(ms)), "{text}");
        }
        let huge = format!("{}w", "9".repeat(30));
        for text in ["", "5", "s", ".s", "-1s", "1h30", "1,5h", "1.2.3s", "1M", "1y", "1h1h", &huge]
        {
            assert_eq!(parse_duration(text), Err(NotADuration), "{text}");
        }
    }
}
