//! Damages each kind of file of a data folder in each way, and then does what the node advises.

use std::fs;
use std::path::{Path, PathBuf};

use knhk_mesh::storage::aside::link_all;
use knhk_mesh::storage::text_file;
use knhk_mesh_gateway::{Method, Request};
use knhk_mesh_testkit::{
    DETECTION_TIMEOUT, Folder, Node, Run, TIMEOUT, command, json, sized, text, until, until_within,
};
use serde_json::{Value, json};

use super::site::BIND;
use crate::common::Connection;

/// So many tasks make a snapshot that refers to blocks.
const TASKS: usize = 4_400;
const MARK: &str = "<task>";
/// The files with the data come first. `files` stands for a blob in that folder.
const FILES: [&str; 15] = [
    "leaders.tasks",
    "leaders.wal",
    "leaders.redb",
    "state.wal",
    "state.redb",
    "files",
    "others.log",
    "others.size",
    "topics.log",
    "membership",
    "invitations",
    "node.key",
    "operator.key",
    "node.yaml",
    "peers",
];

#[derive(Clone, Copy, PartialEq, Debug)]
enum Damage {
    Flip,
    Cut,
    Delete,
}

/// The first `count` of all cases, which begin with a flipped bit in each file.
fn cases(count: usize) -> impl Iterator<Item = (&'static str, Damage)> {
    let all = [Damage::Flip, Damage::Cut, Damage::Delete].into_iter();
    all.flat_map(|damage| FILES.map(|name| (name, damage))).take(count)
}

fn files_below(path: &Path) -> Vec<PathBuf> {
    if !path.is_dir() {
        return Vec::from_iter(path.is_file().then(|| path.to_owned()));
    }
    let entries = fs::read_dir(path).unwrap();
    let mut all = Vec::from_iter(entries.flat_map(|entry| files_below(&entry.unwrap().path())));
    all.sort();
    all
}

/// The founder of a mesh, whose folder is damaged.
struct Victim {
    folder: Folder,
    data: PathBuf,
    /// The addresses of the other members.
    seeds: Vec<String>,
}

impl Victim {
    /// Also returns the running node, and the `others` that have joined it.
    fn new(others: &[&str]) -> (Victim, Node, Vec<Node>) {
        let folder = Folder::new();
        let data = folder.path("ada");
        let (ada, greeting) = Node::named(&data, "ada", &["up"], &mut command());
        let join = ["join", greeting["invitation"].as_str().unwrap()];
        let others =
            others.iter().map(|it| Node::named(&folder.path(it), it, &join, &mut command()).0);
        let others = Vec::from_iter(others);

        let mut connection = Connection::open(&data).unwrap();
        let body = format!("{MARK}{}", "x".repeat(4_000));
        for first in (1..=TASKS).step_by(100) {
            let tasks =
                (first..first + 100).map(|n| json!({ "id": format!("t-{n}"), "body": body }));
            let tasks = json!({ "tasks": Vec::from_iter(tasks) });
            let request = || Request::new(Method::POST, "/v1/queues/q").json(&tasks);
            until("the tasks", || connection.ask(request(), TIMEOUT).ok());
        }
        ada.tell(&["file", "put", "file", &folder.write("file", &"bytes".repeat(9_000))]);
        ada.tell(&["set", "old", "value"]);
        ada.tell(&["pub", "topic", "message"]);
        ada.tell(&["backup", &folder.at("backup")]);
        ada.stop();

        let seeds = others.iter().map(|node| node.address.clone()).collect();
        let victim = Victim { folder, data, seeds };
        let ada = victim.start();
        (victim, ada, others)
    }

    fn start(&self) -> Node {
        let mut args = vec!["up"];
        let seeds = self.seeds.join(",");
        if !seeds.is_empty() {
            args.extend(["--seeds", &seeds]);
        }
        Node::named(&self.data, "ada", &args, &mut command()).0
    }

    /// Returns the file, and the bytes that it had.
    fn damage(&self, name: &str, damage: Damage) -> (PathBuf, Vec<u8>) {
        // The node writes these only after a while, or at a clean stop.
        if ["peers", "others.size", "topics.log"].contains(&name) && !self.data.join(name).exists()
        {
            text_file::write(&self.data.join(name), "").unwrap();
        }
        let path = until(name, || files_below(&self.data.join(name)).into_iter().next());
        let whole = fs::read(&path).unwrap();

        // Most of a database and of a write-ahead log is unused.
        let mut bytes = whole.clone();
        let first = bytes.windows(MARK.len()).position(|it| it == MARK.as_bytes());
        let last = bytes.iter().rposition(|byte| *byte != 0).unwrap_or(0);
        let at = if name == "leaders.tasks" { last / 2 } else { first.unwrap_or(last / 2) };
        match damage {
            Damage::Flip if bytes.is_empty() => bytes.push(1),
            Damage::Flip => bytes[at] ^= 1,
            Damage::Cut | Damage::Delete => bytes.truncate(at),
        }

        // A failing disk does not change the time of a file.
        let modified = path.metadata().unwrap().modified().unwrap();
        fs::write(&path, bytes).unwrap();
        fs::File::open(&path).unwrap().set_modified(modified).unwrap();
        if damage == Damage::Delete {
            fs::remove_file(&path).unwrap();
        }
        (path, whole)
    }

    fn restore(&self, file: &str) {
        let mut restore = command();
        restore.args(["restore", &self.folder.at(file), "--data-dir"]).arg(&self.data);
        restore.args(self.seeds.is_empty().then_some("--newest")).succeed();
    }

    /// Does what `doctor` says about a folder with which no node starts, and starts the node.
    fn follow_advice(&self, path: &Path, copy: &[u8]) -> Node {
        let mut doctor = command();
        doctor.args(["doctor", BIND[0], BIND[1], "-o", "json", "--data-dir"]).arg(&self.data);
        let output = doctor.finish();
        let mut advice = text(&output.stderr);
        if !output.stdout.is_empty() {
            let checks = json(&output.stdout);
            let failed = checks.as_array().unwrap().iter().filter(|it| it["state"] == "fail");
            advice = failed.map(Value::to_string).collect();
        }

        // Renaming a file to another link of itself does nothing.
        let _ = fs::remove_file(self.folder.path("moved"));
        if advice.contains("copy of it back") || path.ends_with("operator.key") {
            fs::write(path, copy).unwrap();
            fs::set_permissions(path, std::os::unix::fs::PermissionsExt::from_mode(0o600)).unwrap();
        } else if advice.contains("move state.redb away") {
            fs::rename(self.data.join("state.redb"), self.folder.path("moved")).unwrap();
            self.restore("moved");
        } else if advice.contains("ove it away") {
            fs::rename(path, self.folder.path("moved")).unwrap();
        }
        if self.seeds.is_empty() && !self.data.join("state.redb").exists() {
            self.restore("backup");
        }
        if self.seeds.is_empty() && !self.data.join("leaders.redb").exists() {
            let args = ["restore", &self.folder.at("backup"), "--queues", "--data-dir"];
            command().args(args).arg(&self.data).succeed();
        }
        self.start()
    }
}

fn await_json(node: &Node, args: &[&str]) -> Value {
    until_within(DETECTION_TIMEOUT, &args.join(" "), || {
        let output = node.ask(&[args, &["-o", "json"]].concat());
        output.status.success().then(|| json(&output.stdout))
    })
}

/// The numbers of the waiting and the failed tasks of a queue.
fn counts(node: &Node, queue: &str) -> [usize; 2] {
    let all = await_json(node, &["task", "list"]);
    let found = all.as_array().unwrap().iter().find(|it| it["name"] == queue);
    ["waiting", "failed"].map(|state| found.map_or(0, |it| it[state].as_u64().unwrap() as usize))
}

/// Adds a task and a value that are only in the write-ahead logs.
fn write_latest(node: &Node, name: &str) {
    await_json(node, &["task", "add", "latest", MARK, "--id", name]);
    await_json(node, &["set", name, MARK]);
}

#[test]
fn of_three_nodes_one_loses_nothing_whichever_file_is_damaged() {
    let (victim, mut ada, others) = Victim::new(&["bob", "eve"]);
    let await_three_copies = |ada: &Node| {
        until_within(DETECTION_TIMEOUT, "three voters", || {
            let group = ada.json(&["leaders"])[0].take();
            (group["voters"].as_array()?.len() == 3 && group["silent"] == json!([])).then_some(())
        });
    };

    for (round, (name, damage)) in cases(sized(2, usize::MAX)).enumerate() {
        println!("{name}: {damage:?}");
        let key = format!("k{round}");
        await_three_copies(&ada);
        write_latest(&ada, &key);
        others.iter().for_each(|node| node.await_value(&key, MARK));
        ada.kill();

        let (path, copy) = victim.damage(name, damage);
        ada = victim.follow_advice(&path, &copy);

        await_three_copies(&ada);
        assert_eq!([counts(&ada, "q"), counts(&ada, "latest")], [[TASKS, 0], [round + 1, 0]]);
        ada.await_value("old", "value");
        ada.await_value(&key, MARK);
        until("the file", || {
            (ada.ask(&["file", "get", "file", "-"]).stdout.len() == 45_000).then_some(())
        });
        // It holds a copy again for the next round.
        await_json(&ada, &["file", "put", "file", &victim.folder.at("file")]);
    }
}

#[test]
fn a_single_node_keeps_all_that_is_undamaged_and_reports_the_rest() {
    let (victim, ada, _) = Victim::new(&[]);
    write_latest(&ada, "first");
    write_latest(&ada, "second");
    write_latest(&ada, "third");
    ada.kill();
    // A new file would count as a copy, so each round gets links to the same ones.
    let originals = victim.folder.path("originals");
    fs::remove_file(victim.data.join("control.sock")).unwrap();
    link_all(&victim.data, &originals).unwrap();
    let contents =
        Vec::from_iter(files_below(&originals).into_iter().map(|it| (fs::read(&it).unwrap(), it)));

    for (name, damage) in cases(sized(4, usize::MAX)) {
        println!("{name}: {damage:?}");
        fs::remove_dir_all(&victim.data).unwrap();
        contents.iter().for_each(|(bytes, path)| fs::write(path, bytes).unwrap());
        link_all(&originals, &victim.data).unwrap();

        let (path, copy) = victim.damage(name, damage);
        let is_its_sibling = |it: &PathBuf| *it != path && it.file_stem() == path.file_stem();
        let siblings = files_below(&victim.data).into_iter().filter(is_its_sibling);
        let siblings = Vec::from_iter(siblings.map(|it| fs::read(it).unwrap()));
        let ada = victim.follow_advice(&path, &copy);

        let is_set_aside = ["leaders", "state"]
            .iter()
            .any(|it| victim.data.join(format!("{it}.aside-1")).exists());
        if is_set_aside {
            let status = until("the report", || {
                Some(ada.tell(&["status"])).filter(|it| it.contains(".aside-1"))
            });
            if status.contains("leaders.aside-1") {
                assert!(status.contains("leaders recover"), "{status}");
                let recovered = ada.json(&["leaders", "recover", "--yes"]);
                assert_eq!(recovered[0]["recovery"]["lost_tasks"], counts(&ada, "q")[1]);
            }
            let all = files_below(victim.folder.root())
                .into_iter()
                .filter(|it| !it.starts_with(&originals));
            let kept = Vec::from_iter(all.filter_map(|it| fs::read(it).ok()));
            assert!(siblings.iter().all(|bytes| kept.contains(bytes)), "a sound file was changed");
        }
        // A loss is reported by `status`, by the advice to move a file, or by a failed read.
        let is_reported = is_set_aside || victim.folder.path("moved").exists() || name == "files";
        assert_kept(&ada, if is_reported { name } else { "" }, damage);
        ada.kill();
    }
}

/// Checks what a single node has after the file `lost` was damaged.
fn assert_kept(ada: &Node, lost: &str, damage: Damage) {
    let [waiting, failed] = counts(ada, "q");
    let [latest, _] = counts(ada, "latest");
    match (lost, damage) {
        ("leaders.tasks", _) => {
            assert_eq!((waiting + failed, latest), (TASKS, 3));
            assert!(failed == 1 || damage != Damage::Flip, "{failed}");
            let results = ada.ask(&["task", "results", "q"]);
            assert!(!results.status.success() && text(&results.stderr).contains("damaged disk"));
            let of_batch = text(&ada.ask(&["task", "results", "q", "--batch", "t"]).stderr);
            assert!(of_batch.contains(&format!("{failed} failed")), "{of_batch}");
            let backups = Folder::new();
            let backup = ada.ask(&["backup", &backups.at("backup"), "-o", "json"]);
            assert_eq!(backup.status.code(), Some(3), "{}", text(&backup.stderr));
            assert_eq!(json(&backup.stdout)["lost_tasks"], failed);
        }
        ("leaders.wal", Damage::Flip) => assert_eq!((waiting, latest), (TASKS, 2)),
        ("leaders.wal" | "leaders.redb", _) => assert_eq!(waiting, TASKS),
        _ => assert_eq!((waiting, latest), (TASKS, 3)),
    }

    assert_eq!(ada.get("old").as_deref(), Some("value"));
    let values = ["first", "second", "third"].iter().filter(|key| ada.get(key).is_some()).count();
    match (lost, damage) {
        ("state.wal", Damage::Flip) => assert_eq!(values, 2),
        ("state.wal" | "state.redb", _) => {}
        _ => assert_eq!(values, 3),
    }
    let file = ada.ask(&["file", "get", "file", "-"]);
    assert_eq!(file.status.success(), lost != "files");
}
