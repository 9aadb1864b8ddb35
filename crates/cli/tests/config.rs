//! `knhk-mesh config`.

use knhk_mesh_testkit::{Folder, Node, Run, command, json, text};

use crate::common::{repository, run};

const SEVERAL_ERRORS: &str = "gossip:\n  fanout: 0\n  interval: 100\nnetwork:\n  port: nine\n";

fn deployed(name: &str) -> String {
    repository().join(format!("deploy/{name}.yaml")).display().to_string()
}

#[test]
fn the_files_of_the_topologies_are_accepted() {
    for name in ["flat_mesh", "single_region_mesh", "multi_region_leaders", "hierarchical"] {
        let file = deployed(name);
        let output = run(&format!("config check {file}"));
        assert_eq!(output.status.code(), Some(0), "{}", text(&output.stderr));
        let told = text(&output.stdout);
        assert!(told.contains(&format!("ok, topology {name}")), "{told}");
        let report = json(&run(&format!("config check {file} -o json")).stdout);
        assert_eq!(report["topology"], name);
        for note in report["notes"].as_array().unwrap().iter().map(ToString::to_string) {
            assert!(!note.contains("not used"), "{note}");
        }
        assert_eq!(report["runnable"], report["not_runnable_because"].is_null());
    }
}

#[test]
fn errors_are_told_to_people_and_to_programs() {
    let folder = Folder::new();
    let file = folder.write("mesh.yaml", SEVERAL_ERRORS);
    let output = run(&format!("config check {file}"));
    assert_eq!(output.status.code(), Some(78));
    let told = text(&output.stderr);
    for part in ["mesh.yaml:2:11", "  fanout: 0", "^", "did you mean", "3 errors in the"] {
        assert!(told.contains(part), "{part}\n{told}");
    }
    assert!(output.stdout.is_empty());
    let error = &json(&run(&format!("config check {file} -o json")).stderr)["error"];
    assert_eq!(error["code"], "bad_configuration");
    let lines = error["diagnostics"].as_array().unwrap().iter().map(|one| one["line"].as_u64());
    assert_eq!(lines.collect::<Vec<_>>(), [Some(2), Some(3), Some(5)]);
}

#[test]
fn a_file_that_is_not_there_is_a_bad_configuration_and_no_file_is_wrong_usage() {
    let output = run("config check /no/such/file");
    assert_eq!(output.status.code(), Some(78));
    assert!(text(&output.stderr).contains("/no/such/file"));
    assert_eq!(run("config check").status.code(), Some(2));
    assert_eq!(run("config").status.code(), Some(2));
}

#[test]
fn each_value_is_shown_with_its_origin() {
    let file = deployed("single_region_mesh");
    let show = |args: &str| {
        let mut command = command();
        command.env("KNHK_MESH_GOSSIP__FANOUT", "11").env("KNHK_MESH_CONFIG", &file);
        command.args(["config", "show"]).args(args.split(' ')).finish().stdout
    };
    let shown = text(&show("--origin --bind 127.0.0.1:7000"));
    for (value, origin) in [
        ("fanout: 11", "# environment KNHK_MESH_GOSSIP__FANOUT"),
        ("bind: 127.0.0.1:7000", "# flag --bind"),
        ("port: 9000", "# file:21:9"),
        ("compression: zstd", "# default"),
    ] {
        let line = shown.lines().find(|line| line.trim_start().starts_with(value));
        assert!(line.is_some_and(|line| line.ends_with(origin)), "{value}\n{shown}");
    }
    let object = json(&show("-o json"));
    let settings = object["settings"].as_array().unwrap();
    let fanout = settings.iter().find(|row| row["key"] == "gossip.fanout").unwrap();
    assert_eq!((&fanout["value"], &fanout["origin"]), (&11.into(), &"environment".into()));
    assert_eq!(fanout["from"], "KNHK_MESH_GOSSIP__FANOUT");
}

#[test]
fn the_schema_describes_the_keys() {
    let schema = json(&run("config schema").stdout);
    assert_eq!(schema["additionalProperties"], false);
    let gossip = &schema["properties"]["gossip"]["properties"];
    assert_eq!(gossip["fanout"]["maximum"], 100);
    assert_eq!(gossip["intra_region"]["properties"]["fanout"]["default"], 20);
    let region = &schema["properties"]["regions"]["items"]["properties"];
    assert_eq!(region["leader_count"]["enum"][2], 5);
}

#[test]
fn the_help_says_what_overrides_what() {
    let help = text(&run("config show --help").stdout);
    for part in ["Flags override", "--origin", "--bind"] {
        assert!(help.contains(part), "{part}\n{help}");
    }
}

#[test]
fn no_output_has_characters_that_control_the_terminal() {
    let (folder, odd) = (Folder::new(), "x\u{9b}\u{202e}\u{7f}");
    let name = r#""x\x9b\u202e\x7f""#;
    let right = folder.write(&format!("{odd}.yaml"), &format!("node: {{region: {name}}}"));
    let wrong = folder.write("wrong.yaml", &format!("{name}: 1"));
    let node = Node::start(&folder.path(odd), &["--region", odd]);
    node.tell(&["set", odd, odd]);
    let data = folder.at(odd);
    let commands: [&[&str]; 8] = [
        &["config", "show", "-c", &right],
        &["config", "check", &right],
        &["config", "check", &wrong],
        &["doctor", "--data-dir", &data],
        &["status", "--data-dir", &data],
        &["list", "--data-dir", &data],
        &["send", odd, "hello", "--data-dir", &data],
        &["get", "a", "--data-dir", &format!("{data}/none")],
    ];
    for (arguments, form) in commands.iter().flat_map(|it| [(it, "text"), (it, "json")]) {
        let output = command().args(*arguments).args(["-o", form]).finish();
        let all = text(&[output.stdout, output.stderr].concat());
        assert!(!all.is_empty() && !all.contains(|c| c != 'x' && odd.contains(c)), "{all:?}");
    }
    let checked = command().args(["config", "check", &right, "-o", "json"]).finish();
    assert_eq!(json(&checked.stdout)["file"], right, "the JSON keeps its meaning");
}
