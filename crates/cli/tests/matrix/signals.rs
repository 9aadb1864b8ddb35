//! The commands that run until a signal ends them.

use std::process::{Command, Stdio};

use knhk_mesh_testkit::{Pipe, Run, command, json, until};
use rustix::process::Signal;

use super::{Fixture, names_of};

/// Runs a command until it prints a line, ends it with a signal, and returns the line and the exit
/// code.
fn ended_by(mut command: Command, signal: Signal, mut cause_output: impl FnMut()) -> (String, i32) {
    let (reader, writer) = std::io::pipe().unwrap();
    let mut child =
        command.stdout(writer.try_clone().unwrap()).stderr(writer).stdin(Stdio::null()).start();
    drop(command);
    let lines = Pipe::new(reader.into(), "the output").in_background();
    let first = until("a first line", || {
        cause_output();
        lines.try_line()
    });
    child.signal(signal);
    (first, child.wait().code().unwrap())
}

#[test]
fn long_running_commands_print_lines_until_a_signal_ends_them() {
    let fixture = Fixture::new();
    let a = &fixture.nodes[0];
    for form in [&[][..], &["-o", "json"]] {
        let mut watch = a.command(&["watch", "n"]);
        watch.args(form);
        let (line, code) = ended_by(watch, Signal::INT, || drop(a.tell(&["incr", "n"])));
        assert_eq!(code, 130);
        if form.is_empty() {
            assert!(line.starts_with("n = "), "{line}");
        } else {
            assert_eq!(names_of(&json(line.as_bytes())).len(), 6, "{line}");
        }
        for (signal, wanted) in [(Signal::TERM, 0), (Signal::INT, 130)] {
            let mut run = command();
            run.args(["run", "--bind", "127.0.0.1:0", "--data-dir"]).arg(fixture.folder.path("r"));
            run.args(form);
            let (line, code) = ended_by(run, signal, || ());
            assert_eq!(code, wanted, "{line}");
            if form.is_empty() {
                assert!(line.contains(" info ready node="), "{line}");
            } else {
                let ready = json(line.as_bytes());
                assert_eq!((&ready["event"], &ready["level"]), (&"ready".into(), &"info".into()));
            }
        }
    }
}
