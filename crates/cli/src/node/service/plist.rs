//! The text of a job of launchd, as launchd.plist(5) describes it.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

/// A node or a worker.
pub(super) struct Job<'a> {
    /// The same line as at the top of a unit of systemd.
    pub(super) heading: String,
    pub(super) label: String,
    /// The program and its arguments.
    pub(super) words: Vec<String>,
    pub(super) directory: &'a str,
    pub(super) environment: BTreeMap<String, String>,
    pub(super) log: &'a Path,
    /// Whether it is also started again after the exit code 0.
    pub(super) always_restarts: bool,
    pub(super) stop_timeout: Duration,
    /// The name of the user that runs a daemon.
    pub(super) user: Option<String>,
}

impl Job<'_> {
    pub(super) fn text(self) -> String {
        let words: String =
            self.words.iter().map(|word| format!("    {}\n", string(word))).collect();
        let variable = |(name, text): (&String, &String)| {
            format!("    <key>{}</key>{}\n", escaped(name), string(text))
        };
        let variables: String = self.environment.iter().map(variable).collect();
        let keep_alive = match self.always_restarts {
            true => "<true/>",
            false => "<dict><key>SuccessfulExit</key><false/></dict>",
        };
        let log = string(&self.log.display().to_string());
        let entries = [
            ("Label", string(&self.label)),
            ("ProgramArguments", format!("<array>\n{words}  </array>")),
            ("WorkingDirectory", string(self.directory)),
            ("EnvironmentVariables", format!("<dict>\n{variables}  </dict>")),
            ("StandardOutPath", log.clone()),
            ("StandardErrorPath", log),
            ("RunAtLoad", "<true/>".into()),
            ("KeepAlive", keep_alive.into()),
            ("ExitTimeOut", format!("<integer>{}</integer>", self.stop_timeout.as_secs())),
            // Any other type has its processor time, its disk and its timers throttled.
            ("ProcessType", string("Interactive")),
        ];
        let entries = entries.into_iter().chain(self.user.map(|user| ("UserName", string(&user))));
        let entries: String =
            entries.map(|(key, value)| format!("  <key>{key}</key>{value}\n")).collect();
        // A comment must not contain two hyphens in a row.
        let heading = self.heading.trim_end().replace('%', "%25").replace("--", "-%2D");
        format!(
            "<?xml version=\"1.0\" encoding=\"UTF-8\"?>\n<!-- {heading} -->\n\
             <plist version=\"1.0\">\n<dict>\n{entries}</dict>\n</plist>\n"
        )
    }
}

/// The heading with which `text` was written.
pub(super) fn heading_in(text: &str) -> Option<String> {
    let heading = text.lines().nth(1)?.strip_prefix("<!-- ")?.strip_suffix(" -->")?;
    Some(heading.replace("%2D", "-").replace("%25", "%") + "\n")
}

fn string(text: &str) -> String {
    format!("<string>{}</string>", escaped(text))
}

fn escaped(text: &str) -> String {
    let escaped = text.chars().map(|c| match c {
        '&' => "&amp;".into(),
        '<' => "&lt;".into(),
        '>' => "&gt;".into(),
        _ if c.is_ascii_control() => format!("&#{};", u32::from(c)),
        _ => String::from(c),
    });
    escaped.collect()
}

#[cfg(test)]
mod tests {
    use super::super::unit::heading;
    use super::*;

    #[test]
    fn no_character_of_a_path_has_a_meaning_for_launchd() {
        let path = "/a---> %2D&\n</string><key>UserName</key>";
        let job = Job {
            heading: heading(path.as_ref()),
            label: "knhk-mesh".into(),
            words: vec![path.into()],
            directory: path,
            environment: [(path.into(), path.into())].into(),
            log: path.as_ref(),
            always_restarts: false,
            stop_timeout: Duration::ZERO,
            user: None,
        };
        let text = job.text();
        assert_eq!(heading_in(&text), Some(heading(path.as_ref())));
        let lines: Vec<_> = text.splitn(3, '\n').collect();
        assert_eq!(lines[1].matches("--").count(), 2, "{text}");
        let written = "/a---&gt; %2D&amp;&#10;&lt;/string&gt;&lt;key&gt;UserName&lt;/key&gt;";
        assert_eq!(lines[2].matches(written).count(), 6, "{text}");
        assert!(!lines[2].contains("<key>UserName"), "{text}");
    }
}
