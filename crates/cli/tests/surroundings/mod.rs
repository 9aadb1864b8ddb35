//! `work`, `claim`, `reserve` and `inbox --exec` in each surrounding, and with each signal.
//!
//! ```text
//!   session.c ─> [shell with job control] ─> caller.sh ─> subject ─> supervisor ─> command.sh
//!                                                └─> paused job       background process <─┘
//! ```
//!
//! Each case checks the exit status, the claim or task, what is left running, and that the caller
//! and its paused job are undisturbed.

mod case;

use knhk_mesh_testkit::{Folder, Node, until};
use rustix::process::{Signal, getsid, kill_process, kill_process_group};

use case::{Case, Site, await_end, await_stop, is_stopped, state};

/// The command of knhk-mesh that is tested.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Subject {
    Work,
    Claim,
    Reserve,
    Inbox,
}

/// All but `Terminal` are a session without job control, as under cron, systemd or CI.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Surrounding {
    /// The foreground job of a shell, with `stty tostop`.
    Terminal,
    Setsid,
    Nohup,
    /// As with `>&- 2>&-`.
    ClosedOutput,
    /// As with `2>&1 | true`.
    BrokenPipe,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Event {
    /// The command exits with 0, and does not wait for the test before that.
    ExitAtOnce,
    /// The command exits with 3.
    Failure,
    /// The command reads its exit code, 0, from the terminal.
    Prompt,
    /// Without a terminal, SIGINT for the group.
    CtrlC,
    /// Followed by `fg`. Without a terminal, SIGTSTP for the group, which the kernel discards.
    CtrlZ,
    Sigterm,
    Sighup,
    TerminalCloses,
    /// SIGKILL for the group, as from `timeout -s KILL`.
    GroupKilled,
}

const TABLE: &[(Surrounding, &[Event])] = {
    use Event::*;
    use Surrounding::*;
    &[
        (Terminal, &[CtrlC, CtrlZ, Sigterm, Sighup, Failure, ExitAtOnce, Prompt, TerminalCloses]),
        (Setsid, &[CtrlC, CtrlZ, Sigterm, Sighup, Failure, ExitAtOnce, GroupKilled]),
        (Nohup, &[CtrlC, CtrlZ, Sigterm, Sighup]),
        (ClosedOutput, &[Failure, ExitAtOnce]),
        (BrokenPipe, &[CtrlC, CtrlZ, Sigterm, Sighup, Failure]),
    ]
};

/// How the command has to end.
#[derive(Clone, Copy, PartialEq)]
enum End {
    Succeeded,
    Failed,
    Interrupted,
    Terminated,
    HungUp,
    Killed,
}

#[test]
fn commands_disturb_nobody_around_them() {
    let folder = Folder::new();
    let node = Node::start(&folder.path("ada"), &["--name", "ada"]);
    node.tell(&["leaders", "init"]);
    until("the leader", || (node.json(&["leaders"])[0]["leader"] == "ada").then_some(()));
    let site = &Site::new(&node, &folder);

    std::thread::scope(|scope| {
        for subject in [Subject::Work, Subject::Claim, Subject::Reserve, Subject::Inbox] {
            scope.spawn(move || {
                for (surrounding, events) in TABLE {
                    for event in *events {
                        check(&mut Case::start(site, subject, *surrounding, *event));
                    }
                }
            });
        }
    });
}

fn check(case: &mut Case) {
    let end = cause_event(case);
    let pids = case.pids;
    if case.subject == Subject::Inbox {
        // The agent that it has woken holds no lease, and may finish its work.
        if matches!(case.event, Event::Sigterm | Event::Sighup) && end != End::Succeeded {
            await_end("inbox", pids.subject);
            assert!(state(pids.command).is_some(), "the command was ended");
            case.tell_command("0");
        }
    } else {
        await_end("the supervisor", pids.supervisor);
    }
    await_end("the command", pids.command);

    let has_output =
        !matches!(case.surrounding, Surrounding::ClosedOutput | Surrounding::BrokenPipe);
    if end == End::Failed && has_output {
        until("the report of the failure", || case.output().contains("status: 3").then_some(()));
    }

    // `inbox` goes on after its command.
    if case.subject == Subject::Inbox && matches!(end, End::Succeeded | End::Failed) {
        kill_process(pids.subject, Signal::TERM).unwrap();
    }
    if let Some(expected) = exit_status(case.subject, end) {
        assert_eq!(case.exit_status(), expected);
    }

    let stays = match case.subject {
        Subject::Work => false,
        Subject::Claim | Subject::Reserve => end == End::Succeeded,
        Subject::Inbox => end != End::Killed,
    };
    if case.subject == Subject::Inbox && !stays {
        await_end("the background process", pids.background);
    }
    assert_eq!(state(pids.background).is_some(), stays, "whether the background process runs");

    // Nobody reports the end of a killed worker, so the node takes a moment to notice it.
    if case.subject == Subject::Work && end == End::Killed {
        until("the loss of the attempt", || (case.state_in_mesh() != "held").then_some(()));
    }
    assert_eq!(case.state_in_mesh(), state_in_mesh(case.subject, end));

    // These events themselves resume or end the whole group.
    let had_fg = case.surrounding == Surrounding::Terminal && case.event == Event::CtrlZ;
    if !had_fg && !matches!(case.event, Event::TerminalCloses | Event::GroupKilled) {
        assert!(is_stopped(pids.paused_job), "the paused job was resumed or ended");
    }
}

fn cause_event(case: &mut Case) -> End {
    let pids = case.pids;
    let has_terminal = case.surrounding == Surrounding::Terminal;

    match case.event {
        Event::ExitAtOnce => End::Succeeded,
        Event::Failure => {
            case.tell_command("3");
            End::Failed
        }
        Event::Prompt => {
            case.tell_command("ask");
            case.type_keys("0\n");
            // A command of `work` has no terminal.
            if case.subject == Subject::Work { End::Failed } else { End::Succeeded }
        }
        Event::CtrlC => {
            if has_terminal {
                case.type_keys("\x03");
            } else {
                kill_process_group(pids.caller, Signal::INT).unwrap();
            }
            End::Interrupted
        }
        Event::CtrlZ => {
            if has_terminal {
                suspend_and_resume(case);
            } else {
                kill_process_group(pids.caller, Signal::TSTP).unwrap();
            }
            case.tell_command("0");
            End::Succeeded
        }
        Event::Sigterm => {
            kill_process(pids.subject, Signal::TERM).unwrap();
            End::Terminated
        }
        Event::Sighup if case.surrounding == Surrounding::Nohup => {
            for process in [pids.subject, pids.supervisor, pids.command] {
                kill_process(process, Signal::HUP).unwrap();
            }
            case.tell_command("0");
            End::Succeeded
        }
        Event::Sighup => {
            kill_process(pids.subject, Signal::HUP).unwrap();
            End::HungUp
        }
        Event::TerminalCloses => {
            case.close_terminal();
            End::HungUp
        }
        Event::GroupKilled => {
            // The command inherits the group, so the supervisor can leave that only afterwards.
            let has_left = || getsid(Some(pids.supervisor)) == Ok(pids.supervisor);
            if case.subject != Subject::Inbox {
                until("the session of the supervisor", || has_left().then_some(()));
            }
            kill_process_group(pids.caller, Signal::KILL).unwrap();
            End::Killed
        }
    }
}

fn suspend_and_resume(case: &Case) {
    case.type_keys("\x1a");
    await_stop("the subject", case.pids.subject);
    if case.subject != Subject::Work {
        await_stop("the command", case.pids.command);
    }

    until("the prompt of the shell", || case.output().contains("prompt>").then_some(()));
    case.type_keys("fg\n");
}

/// The status that the caller sees, unless that is killed too.
fn exit_status(subject: Subject, end: End) -> Option<u8> {
    match (subject, end) {
        (_, End::Killed) => None,
        (_, End::HungUp) => Some(129),
        (_, End::Interrupted) => Some(130),
        (Subject::Inbox, _) => Some(143),
        (_, End::Terminated) => Some(130),
        (_, End::Succeeded) | (Subject::Work, End::Failed) => Some(0),
        (_, End::Failed) => Some(3),
    }
}

/// What becomes of the task, which has one attempt, or of the claim, the path or the message.
fn state_in_mesh(subject: Subject, end: End) -> &'static str {
    match (subject, end) {
        (Subject::Inbox, _) => "unread",
        (Subject::Work | Subject::Claim, End::Succeeded) => "done",
        (Subject::Work, End::Failed | End::Killed) => "failed",
        (Subject::Work, _) => "waiting",
        (Subject::Claim | Subject::Reserve, End::Killed) => "taken",
        (Subject::Claim | Subject::Reserve, _) => "free",
    }
}
