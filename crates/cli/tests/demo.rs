//! `make demo` fails if a step gives a wrong answer or hangs, and leaves nothing behind. The gate
//! runs the whole demo.
#![cfg(unix)]

use std::fs;
use std::os::unix::fs::PermissionsExt;

use knhk_mesh_testkit::{Folder, Run, binary, program, text};

use crate::common::repository;

/// Runs the demo with `script` in place of `knhk-mesh`, and returns what it has printed as its
/// error. That output ends only when all processes of the demo have ended.
fn failure_with(script: &str, seconds: &str) -> String {
    let tools = Folder::new();
    let wrapper = tools.write("knhk-mesh", &format!("#!/bin/sh\n{script}\n"));
    fs::set_permissions(&wrapper, fs::Permissions::from_mode(0o755)).unwrap();
    let user = Folder::new();
    let mut demo = program(repository().join("demo/run"));
    for name in ["HOME", "TMPDIR", "XDG_RUNTIME_DIR", "XDG_DATA_HOME", "KNHK_MESH_DATA_DIR"] {
        demo.env(name, user.root());
    }
    let output = demo.args([&wrapper, seconds]).finish();
    let error = text(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{error}");
    assert!(!text(&output.stdout).contains("all passed"));
    assert_eq!(fs::read_dir(user.root()).unwrap().count(), 0, "files are left");
    error
}

#[test]
fn a_wrong_value_at_one_node_fails_the_demo() {
    let real = binary();
    let script = format!(
        "case \"$*\" in 'watch greeting'*'--node 4') echo 'greeting = bye'; exit;; esac\n\
         exec '{}' \"$@\"",
        real.display()
    );
    let error = failure_with(&script, "85");
    assert!(error.contains("printed 'greeting = bye' instead of 'greeting = hello'"), "{error}");
}

#[test]
fn a_step_that_hangs_fails_the_demo_at_its_time_limit() {
    let error = failure_with("trap '' INT TERM; exec sleep 3600", "1");
    assert!(error.contains("has not ended within the limit of 1 s"), "{error}");
}
