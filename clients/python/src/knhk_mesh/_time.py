"""Durations as people type them, in the forms that the command line takes."""

import re
from datetime import timedelta

from ._errors import MeshError

Duration = float | str | timedelta
"""Seconds, or a text such as `"7d"`, `"1h30m"` or `"1.5h"`."""

_WORDS = {
    "ms msec msecs millisecond milliseconds": 0.001,
    "s sec secs second seconds": 1,
    "m min mins minute minutes": 60,
    "h hr hrs hour hours": 3600,
    "d day days": 86_400,
    "w wk week weeks": 7 * 86_400,
}
_UNITS = {word: unit for words, unit in _WORDS.items() for word in words.split()}
_NUMBER = r"[0-9]+(?:\.[0-9]*)?|\.[0-9]+"
_PART = rf"({_NUMBER})\s*([A-Za-z]+)"


def seconds(duration: Duration) -> float:
    if isinstance(duration, timedelta):
        return duration.total_seconds()
    if not isinstance(duration, str):
        return duration
    text = duration.strip()
    if re.fullmatch(_NUMBER, text):
        return float(text)
    parts = re.findall(_PART, text) if re.fullmatch(rf"{_PART}(?:[\s,]*{_PART})*", text) else []
    # Other programs take a lone M for months.
    units = [0 if word == "M" else _UNITS.get(word.lower(), 0) for _, word in parts]
    if not units or 0 in units or units != sorted(set(units), reverse=True):
        help = "write numbers with the units ms, s, m, h, d or w, such as 90s, 1.5h, 1h30m or 7d"
        raise MeshError("usage", f"{duration!r} is not a duration", help)
    return sum(float(number) * unit for (number, _), unit in zip(parts, units, strict=True))
