//! `backup`, `restore` and the schedule against a mock of S3. `make s3-lab` uses a real server.

mod mock;

use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};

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
        command.env("HOME", self.home.folder.root());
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

    site.storage.refuse(|_| Some((301, "PermanentRedirect")));
    site.refuses("restore s3://safe --secret-file secret --data-dir new", "backup", "--s3-region");
}

#[test]
fn a_schedule_shows_its_failure_goes_on_by_itself_and_keeps_the_newest() {
    let site = Site::new();
    let secret = site.home.folder.at("secret");
    let keys = format!("to: 's3://safe/mesh', secret_file: '{secret}', interval_sec: 1s, keep: 2");
    site.home.folder.write("mesh.yaml", &format!("backup: {{{keys}}}\n"));
    assert!(site.run(&format!("{UP} -c mesh.yaml"))["code"].is_null());
    assert!(until("the problem", || site.problem()).contains("not a usable secret"));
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
fn checksums_are_sent_only_on_demand_and_a_busy_storage_is_retried() {
    let site = Site::new();
    site.home.tell(UP);
    site.home.folder.write("secret", SECRET);
    let back_up = || {
        let made = site.run("backup s3://safe --secret-file secret --data-dir ada");
        assert!(made["file"].is_string(), "{made}");
    };
    let has_checksum = |request: &str| request.contains("x-amz-checksum-sha256: ");
    site.storage.refuse(move |request| has_checksum(request).then_some((400, "InvalidArgument")));
    back_up();
    let mut busy = 6_u32;
    site.storage.refuse(move |request| match request.starts_with("PUT") {
        true if !has_checksum(request) => Some((400, "MissingContentMD5")),
        true => busy.checked_sub(1).map(|left| busy = left).map(|()| (503, "SlowDown")),
        false => None,
    });
    back_up();
    assert_eq!(site.storage.objects().len(), 2);
    let restored = site.run("restore s3://safe --secret-file secret --data-dir new");
    assert_eq!(restored["skipped"], serde_json::json!([]), "{restored}");
}

#[test]
fn an_archived_backup_stays_without_a_problem_and_a_protected_one_blocks_no_other() {
    let site = Site::new();
    site.home.folder.write("secret", SECRET);
    let secret = site.home.folder.at("secret");
    let keys = format!("to: 's3://safe/mesh', secret_file: '{secret}', interval_sec: 1s, keep: 1");
    site.home.folder.write("mesh.yaml", &format!("backup: {{{keys}}}\n"));
    // The first backup is archived from the start, because the node deletes what it has just been
    // able to read. The second can go only after the node has been refused the third.
    let (uploaded, uploads) = mpsc::channel();
    let is_protected = Arc::new(AtomicBool::new(true));
    let (protects, mut known, mut has_refused) = (Arc::clone(&is_protected), Vec::new(), false);
    site.storage.refuse(move |request| {
        let (method, rest) = request.split_once(" /safe/")?;
        let key = rest.split(' ').next()?.to_owned();
        match (method, known.iter().position(|it| *it == key)) {
            ("PUT", None) => {
                known.push(key.clone());
                uploaded.send(key).ok().and(None)
            }
            ("GET", Some(0)) => Some((403, "InvalidObjectState")),
            ("DELETE", Some(1)) if !has_refused => Some((403, "AccessDenied")),
            ("DELETE", Some(2)) if protects.load(Ordering::SeqCst) => {
                has_refused = true;
                Some((403, "AccessDenied"))
            }
            _ => None,
        }
    });
    assert!(site.run(&format!("{UP} -c mesh.yaml"))["code"].is_null());
    let keys = || Vec::from_iter(site.storage.objects().keys().cloned());
    let old = [(); 4].map(|()| until("a backup", || uploads.try_recv().ok()));
    until("a deletion", || (!keys().contains(&old[1])).then_some(()));
    assert!(keys().contains(&old[2]));
    is_protected.store(false, Ordering::SeqCst);
    until("no problem", || (!keys().contains(&old[2]) && site.problem().is_none()).then_some(()));
    site.home.tell("down --data-dir ada");
    let restore = format!("restore s3://safe/{} --secret-file secret --data-dir new", old[0]);
    let error = site.run(&restore).to_string();
    assert!(error.contains("restore-object") && !error.contains("access key"), "{error}");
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
