//! The options of a worker, which `work` and `service install --work` share.

use std::ffi::OsString;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::time::Duration;

use clap::Args;
use clap::builder::NonEmptyStringValueParser;

use super::scripts::scripts;
use crate::coding_agent::client::Client;
use crate::failure::{Code, Failure};
use crate::flags::{InScope, QUEUE_SCOPE, duration, millis};

/// The longest argument that Linux passes to a program.
const MAX_ARGUMENT: usize = (128 << 10) - 1;
pub(crate) const TOO_LONG: &str =
    "the body is too long for an argument; without -I, the command gets it on standard input";
/// How long running commands get after SIGTERM. Kubernetes and installed units may kill the worker
/// after 30 s, and before that it has to end the commands and save their unfinished work.
const DEFAULT_DRAIN: Duration = Duration::from_secs(20);
/// The programs that replace `{}` themselves.
const WITH_OWN_BRACES: [&str; 4] = ["xargs", "find", "fd", "parallel"];

fn drain_time(text: &str) -> Result<Duration, String> {
    if ["0", "0s", "0ms"].contains(&text) { Ok(Duration::ZERO) } else { duration(text) }
}

fn agent_flag(text: &str) -> Result<Client, &'static str> {
    match text {
        "claude" => Ok(Client::Claude),
        "codex" => Ok(Client::Codex),
        _ => Err("use claude or codex, or else --worktree"),
    }
}

#[derive(Debug, Args)]
pub(crate) struct WorkOptions {
    /// How many tasks to do at a time, up to 100
    #[arg(short, long, value_name = "N", default_value_t = 1)]
    #[arg(value_parser = clap::value_parser!(u8).range(1..=100))]
    pub(crate) jobs: u8,
    /// Put the body in place of this text in the arguments, as in -I{}, and not on standard input
    #[arg(short = 'I', long, value_name = "TEXT", value_parser = NonEmptyStringValueParser::new())]
    pub(crate) replace: Option<String>,
    /// The exit codes with which a task is done, such as 0,1
    #[arg(long, value_name = "CODES", value_delimiter = ',', default_value = "0")]
    pub(crate) ok_exit: Vec<u8>,
    /// The exit codes with which a task runs again later, without using up an attempt, such as 75.
    /// With a line `Retry-After: SECONDS` on standard error, the whole queue waits that long
    #[arg(long, value_name = "CODES", value_delimiter = ',')]
    pub(crate) retry_exit: Vec<u8>,
    /// The exit codes with which a task fails at once, such as 65
    #[arg(long, value_name = "CODES", value_delimiter = ',')]
    pub(crate) fail_exit: Vec<u8>,
    /// After SIGTERM or Ctrl-C, take no new task, and give running commands this time to finish;
    /// 0 ends them at once [default: 20s after SIGTERM, 0 after Ctrl-C]
    #[arg(long, value_name = "D", value_parser = drain_time)]
    drain: Option<Duration>,
    /// How long others have to wait if this machine dies or is cut off, from 1s to 24h
    #[arg(long, value_name = "D", value_parser = duration, default_value = "30s")]
    pub(crate) ttl: Duration,
    /// Work as this agent, which is attached meanwhile [default: the node itself]
    #[arg(long = "as", value_name = "AGENT")]
    pub(crate) as_agent: Option<String>,
    /// Take only tasks that this node has signed: its id or its name; can be repeated
    #[arg(long = "author", value_name = "NODE", value_parser = NonEmptyStringValueParser::new())]
    pub(crate) authors: Vec<String>,
    /// Run the command in a new worktree of this clone, and commit what it leaves as the result
    #[arg(long)]
    worktree: bool,
    /// Like --worktree, with claude or codex as the command; its own arguments follow --
    #[arg(long, value_name = "CLIENT", value_parser = agent_flag)]
    agent: Option<Client>,
    /// A shell command that has to succeed after the command, such as 'cargo test'
    #[arg(long, value_name = "COMMAND", value_parser = NonEmptyStringValueParser::new())]
    pub(crate) check: Option<String>,
    /// A shell command that prepares each worktree before the command, such as 'npm ci'
    #[arg(long, value_name = "COMMAND", value_parser = NonEmptyStringValueParser::new())]
    pub(crate) setup: Option<String>,
    /// With --worktree, continue from the unfinished work of an earlier attempt, as --agent does
    #[arg(long)]
    resume: bool,
    /// Take every task singly, even short ones, so that a crash repeats at most one command of each
    /// job
    #[arg(long)]
    no_lists: bool,
}

impl WorkOptions {
    /// The arguments that give these options to `work`.
    pub(crate) fn arguments(&self) -> Vec<String> {
        let WorkOptions {
            jobs,
            replace,
            ok_exit,
            retry_exit,
            fail_exit,
            drain,
            ttl,
            as_agent,
            authors,
            worktree,
            agent: _,
            check,
            setup,
            resume,
            no_lists,
        } = self;
        let codes = ok_exit.iter().map(u8::to_string).collect::<Vec<_>>().join(",");
        let mut all = vec![format!("--jobs={jobs}"), format!("--ok-exit={codes}")];
        all.push(format!("--ttl={}ms", millis(*ttl)));
        all.extend(retry_exit.iter().map(|code| format!("--retry-exit={code}")));
        all.extend(fail_exit.iter().map(|code| format!("--fail-exit={code}")));
        all.extend(replace.iter().map(|text| format!("--replace={text}")));
        all.extend(drain.map(|time| format!("--drain={}ms", millis(time))));
        all.extend(as_agent.iter().map(|name| format!("--as={name}")));
        all.extend(authors.iter().map(|node| format!("--author={node}")));
        all.extend(worktree.then(|| "--worktree".into()));
        all.extend(self.client().map(|client| format!("--agent={}", client.program())));
        all.extend(check.iter().map(|command| format!("--check={command}")));
        all.extend(setup.iter().map(|command| format!("--setup={command}")));
        all.extend(resume.then(|| "--resume".into()));
        all.extend(no_lists.then(|| "--no-lists".into()));
        all
    }

    /// How long running commands get after SIGTERM.
    pub(crate) fn drain_after_sigterm(&self) -> Duration {
        self.drain.unwrap_or(DEFAULT_DRAIN)
    }

    /// The same after Ctrl-C, for which somebody waits at a terminal.
    pub(crate) fn drain_after_ctrl_c(&self) -> Duration {
        self.drain.unwrap_or_default()
    }

    pub(crate) fn has_worktrees(&self) -> bool {
        self.worktree || self.client().is_some()
    }

    pub(crate) fn resumes(&self) -> bool {
        self.resume || self.client().is_some()
    }

    pub(crate) const fn client(&self) -> Option<Client> {
        self.agent
    }

    /// The program and its arguments, given the `words` after `--`.
    pub(crate) fn command(&self, words: &[OsString]) -> Vec<OsString> {
        let mut command =
            self.client().map_or_else(|| words.into(), |client| client.command(words));
        // `./script` is the user's file, and not one in the worktree that a task has filled.
        if let Some(program) = command.first_mut()
            && self.worktree
            && program.as_bytes().contains(&b'/')
            && let Ok(path) = std::path::absolute(&*program)
        {
            *program = path.into();
        }
        command
    }

    /// Refuses options that contradict each other, or that do not fit `command`.
    pub(crate) fn check(&self, command: &[OsString]) -> Result<(), Failure> {
        let lists = [&self.ok_exit, &self.retry_exit, &self.fail_exit];
        let is_ambiguous = |code: &u8| lists.iter().filter(|list| list.contains(code)).count() > 1;
        if let Some(code) = lists.into_iter().flatten().find(|code| is_ambiguous(code)) {
            let message = format!("the exit code {code} has two meanings");
            let help = "give it to only one of --ok-exit, --retry-exit and --fail-exit";
            return Err(Failure::new(Code::Usage, &message, help));
        }
        if (self.setup.is_some() || self.resume) && !self.has_worktrees() {
            return Err(Failure::new(
                Code::Usage,
                &"--setup and --resume are for worktrees",
                "add --worktree or --agent",
            ));
        }
        if self.client().is_none() && command.is_empty() {
            return Err(Failure::new(Code::Usage, &"there is no command", "name it after --"));
        } else if self.client().is_some() && self.replace.is_some() {
            let help = "leave out -I: the agent gets the prompt on standard input";
            return Err(Failure::new(Code::Usage, &"-I and --agent cannot be combined", help));
        }

        let words: Vec<String> = command.iter().map(|word| word.to_string_lossy().into()).collect();
        match &self.replace {
            Some(text) => check_replacement(&words, text),
            None if self.client().is_some() => Ok(()),
            None => refuse_unreplaced_braces(&words),
        }
    }

    /// The arguments and the standard input for a task, or why its body cannot be an argument.
    pub(crate) fn apply(
        &self,
        arguments: &[OsString],
        body: Vec<u8>,
    ) -> Result<(Vec<OsString>, Vec<u8>), &'static str> {
        let Some(text) = &self.replace else { return Ok((arguments.into(), body)) };
        if body.len() > MAX_ARGUMENT {
            return Err(TOO_LONG);
        }
        if body.contains(&0) {
            return Err("the body has a NUL byte, which no argument can; without -I, the command \
                        gets it on standard input");
        }
        let replaced = |word: &OsString| {
            let (mut new, mut rest) = (Vec::new(), word.as_bytes());
            while let Some(at) = find(rest, text) {
                new.extend(rest[..at].iter().chain(&body));
                rest = &rest[at + text.len()..];
            }
            OsString::from_vec([&new, rest].concat())
        };
        Ok((arguments.iter().map(replaced).collect(), Vec::new()))
    }
}

/// Refuses a `command` in which a body in place of `text` would be anything but data.
fn check_replacement(command: &[String], text: &str) -> Result<(), Failure> {
    if command.first().is_some_and(|program| program.contains(text)) {
        let message = format!("{text} is in the name of the program, so a body would choose it");
        let help = format!("use it in an argument: -- PROGRAM {text}");
        return Err(Failure::new(Code::Usage, &message, &help));
    }
    if !command.iter().any(|word| word.contains(text)) {
        let message = format!("no argument of the command contains {text}");
        let help = format!("put {text} where the body belongs, or leave out -I");
        return Err(Failure::new(Code::Usage, &message, &help));
    }

    for (program, script) in scripts(command) {
        // If the body is the whole script, the tasks are meant to be commands.
        if script.contains(text) && script != text {
            let message =
                format!("{text} is inside a script of {program}, so a body would run as code");
            let help = format!(
                "pass it as an argument of the script, as in sh -c 'COMMAND \"$1\"' sh {text}; or \
                 leave out -I, and read it from standard input"
            );
            return Err(Failure::new(Code::Usage, &message, &help));
        }
    }
    Ok(())
}

/// Refuses an argument such as `{}` or `out/{}.txt` without `-I`, with which all tasks would do the
/// same. Braces in JSON or in a script are left alone.
fn refuse_unreplaced_braces(command: &[String]) -> Result<(), Failure> {
    let is_in_path = |c: char| c.is_alphanumeric() || "-_./=:@".contains(c);
    for word in command {
        if WITH_OWN_BRACES.contains(&word.rsplit('/').next().unwrap_or_default()) {
            break;
        }
        if word.contains("{}") && word.replace("{}", "").chars().all(is_in_path) {
            let message = format!("without -I{{}}, the argument {word} would stay as it is");
            let help = "add -I{} to put the body there; for empty JSON, write '{ }'";
            return Err(Failure::new(Code::Usage, &message, help));
        }
    }
    Ok(())
}

fn find(word: &[u8], text: &str) -> Option<usize> {
    word.windows(text.len()).position(|part| part == text.as_bytes())
}

#[derive(Debug, Args)]
#[command(mut_arg("scope", |arg| arg.help(QUEUE_SCOPE)))]
pub(crate) struct Work {
    /// The name of the queue, or several in the order of preference, as in gpu,cpu
    #[arg(value_name = "QUEUE", required = true, value_delimiter = ',')]
    pub(super) queues: Vec<String>,
    #[command(flatten)]
    pub(super) options: WorkOptions,
    /// Exit when no task is waiting or running, except those that depend on a reply
    #[arg(long)]
    pub(super) until_empty: bool,
    #[command(flatten)]
    pub(super) at: InScope,
    /// The command and its arguments
    #[arg(last = true, required_unless_present = "agent")]
    pub(super) command: Vec<OsString>,
}

impl Work {
    /// Whether short tasks come in lists. With several queues, each take has to look at all.
    pub(super) fn takes_lists(&self) -> bool {
        !self.options.no_lists && !self.options.has_worktrees() && self.queues.len() == 1
    }
}
