//! `backup`, `restore` and the schedule against a mock of S3. `make s3-lab` uses a real server.

mod mock;

use std::process::Command;

use knhk_mesh_testkit::{Run, json, text, until};
use serde_json::Value;

use crate::common::home::Home;
use crate::docs::{blocks, read, shell};
use mock::Storage;

const UP: &str = "up --detach --name ada --bind 127.0.0.1:0 --data-dir ada";
const SECRET: &str = "0123456789abcdef0123456789abcdef\n";

struct Site {
    home: Home,
    storage: Storage,
}

impl Site {
    fn new() -> Self {
        Site { home: Home::new(), storage: Storage::start() }
    }

    /// Gives `command` the mock and its key. The harness has removed this machine's own.
    fn confine(&self, mut command: Command) -> Command {
        command.env("AWS_ENDPOINT_URL", format!("http://{}", self.storage.address));
        command.env("AWS_ACCESS_KEY_ID", "known").env("AWS_SECRET_ACCESS_KEY", "fixed");
        command.env("AWS_DISABLE_BULK_DELETE", "true").env("HOME", self.home.folder.root());
        command
    }

    /// The result of `line`, or its error.
    fn run(&self, line: &str) -> Value {
        let output = self.confine(self.home.command(&format!("{line} -o json"))).finish();
        match output.status.success() {
            true => json(&output.stdout),
            false => json(&output.stderr)["error"].take(),
        }
    }

    #[track_caller]
    fn refuses(&self, line: &str, code: &str, words: &str) {
        let error = self.run(line);
        assert!(error["code"] == code && error.to_string().contains(words), "{line}: {error}");
        assert!(!self.home.folder.path("new").exists() && !self.has_plain_copy("ada"), "{line}");
    }

    fn has_plain_copy(&self, folder: &str) -> bool {
        let mut files = std::fs::read_dir(self.home.folder.path(folder)).unwrap().flatten();
        files.any(|file| file.file_name().to_string_lossy().starts_with("backup-"))
    }

    fn problem(&self) -> Option<String> {
        let problems = self.home.json("status --data-dir ada")["problems"].to_string();
        problems.contains("backup_failed").then_some(problems)
    }
}

#[test]
fn the_commands_of_the_manual_bring_a_node_back_and_upload_nothing_readable() {
    let site = Site::new();
    let follow = |section| {
        let script = blocks(&read("docs/BACKUPS.md"), section).remove(0);
        let output = site.confine(shell(site.home.folder.root(), &script)).finish();
        assert!(output.status.success(), "{script}: {}", text(&output.stderr));
    };
    site.home.tell(UP);
    site.home.tell("set plan a-value-that-nobody-may-read --data-dir ada");
    follow("Back up to S3");
    let key = site.home.read("ada/operator.key");
    let object = site.storage.objects().first_key_value().unwrap().1.clone();
    for plain in [key.lines().last().unwrap(), "a-value-that-nobody-may-read"] {
        assert!(!String::from_utf8_lossy(&object).contains(plain));
    }
    site.home.tell("down --data-dir ada");
    std::fs::remove_dir_all(site.home.folder.path("ada")).unwrap();
    follow("Restore from S3");
    assert_eq!(site.home.tell("get plan --data-dir ada").0, "a-value-that-nobody-may-read\n");
    assert!(site.home.read("ada/operator.key") == key && !site.has_plain_copy("ada"));

    std::fs::write(site.home.folder.path("copy"), object).unwrap();
    site.refuses("restore copy --data-dir new", "usage", "--secret-file");
    assert_eq!(site.run("restore copy --secret-file backup.secret --data-dir new")["from"], "copy");
}

#[test]
fn each_failure_names_its_cause_and_leaves_nothing() {
    let site = Site::new();
    site.home.tell(UP);
    site.home.folder.write("secret", SECRET);
    site.home.folder.write("other", &SECRET.replace('0', "1"));
    site.home.folder.write("short", "password\n");
    site.home.folder.write("stranger", "AWS_ACCESS_KEY_ID=unknown\nAWS_SECRET_ACCESS_KEY=fixed\n");
    for (rest, code, words) in [
        ("s3://safe", "usage", "--secret-file"),
        ("s3://safe --secret-file short", "key", "32 to"),
        ("s3://safe//a --secret-file secret", "usage", "s3://BUCKET"),
        ("s3://none --secret-file secret", "not_found", "bucket none does not exist"),
        ("s3://safe --secret-file secret --credentials-file stranger", "denied", "InvalidAccess"),
    ] {
        site.refuses(&format!("backup {rest} --data-dir ada"), code, words);
        site.refuses(&format!("restore {rest} --data-dir new"), code, words);
    }
    site.refuses("backup file --secret-file secret --data-dir ada", "usage", "not encrypted");
    site.refuses("restore s3://safe --secret-file secret --data-dir new", "not_found", "no backup");
    assert!(site.storage.objects().is_empty());

    let made = site.run("backup s3://safe --secret-file secret --data-dir ada");
    let restore = format!("restore {} --secret-file", made["file"].as_str().unwrap());
    site.refuses(&format!("{restore} other --data-dir new"), "denied", "another secret");
    site.refuses(&format!("{restore} secret --data-dir ada"), "conflict", "holds a node");
    *site.storage.objects().values_mut().flatten().last().unwrap() ^= 1;
    site.refuses(&format!("{restore} secret --data-dir new"), "damaged", "were changed");
    site.storage.objects().values_mut().for_each(|bytes| bytes.truncate(1_000));
    site.refuses(&format!("{restore} secret --data-dir new"), "damaged", "end is missing");
}

#[test]
fn a_schedule_shows_its_failure_goes_on_by_itself_and_keeps_the_newest() {
    let site = Site::new();
    let secret = site.home.folder.at("secret");
    let keys = format!("to: 's3://safe/mesh', secret_file: '{secret}', interval_sec: 1s, keep: 2");
    site.home.folder.write("mesh.yaml", &format!("backup: {{{keys}}}\n"));
    assert!(site.run(&format!("{UP} -c mesh.yaml"))["code"].is_null());
    assert!(until("the problem", || site.problem()).contains("no usable secret"));
    site.home.folder.write("secret", SECRET);
    let first = until("a backup", || site.storage.objects().keys().next().cloned());
    // The command takes the secret from the configuration of the node.
    let manual = site.run("backup s3://safe/mesh --data-dir ada")["file"].take();
    until("the retention", || {
        let objects = site.storage.objects();
        (!objects.contains_key(&first) && objects.len() == 3).then_some(())
    });
    assert!(site.storage.objects().keys().any(|key| manual == format!("s3://safe/{key}")));
    assert_eq!(site.problem(), None);
    site.home.tell("down --data-dir ada");
    let log = site.home.read("ada/log");
    assert!(log.contains("a scheduled backup failed") && log.contains("backed up"), "{log}");
}

#[test]
fn a_schedule_that_cannot_work_is_refused() {
    let home = Home::new();
    for keys in
        ["to: 's3://a'", "to: /a, secret_file: /s", "secret_file: s", "endpoint: 'a:1'", "keep: 0"]
    {
        home.folder.write("mesh.yaml", &format!("backup: {{{keys}}}\n"));
        assert_eq!(home.run("config check mesh.yaml").status.code(), Some(78), "{keys}");
    }
}
