//! Data folders with files that are damaged, newer or older.

mod each_file;
#[cfg(target_os = "linux")]
mod interrupted;
mod site;

use std::fs;

use knhk_mesh_core::rng::Rng;
use knhk_mesh_testkit::{Folder, Node, Run, command, sized, text, until};
use redb::{Database, TableDefinition};
use sha2::{Digest as _, Sha256};

use site::{BIND, DONE, Files, NO_LEADER, Site};

const META: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("meta");
/// The files that a start reads.
const FILES_OF_A_START: [&str; 11] = [
    "state.redb",
    "leaders.redb",
    "leaders-region.redb",
    "others.log",
    "others.size",
    "membership",
    "invitations",
    "node.key",
    "operator.key",
    "node.yaml",
    "peers",
];

fn places_of(bytes: &[u8], word: &[u8]) -> Vec<usize> {
    (0..bytes.len()).filter(|at| bytes[*at..].starts_with(word)).collect()
}

/// Truncates the bytes or flips a bit, and says which. Most of a database is empty, so flips aim at
/// the rest, and at the records that the test reads.
fn damage(bytes: &mut Vec<u8>, turn: usize, rng: &mut Rng) -> String {
    let mut below = |count: usize| (rng.next_u64() % count as u64) as usize;
    let aimed = [places_of(bytes, b"task"), places_of(bytes, b"of ada")].concat();
    let (at, bit) = match turn {
        0..3 => {
            let kept = [0, bytes.len() - 1, below(bytes.len())][turn];
            bytes.truncate(kept);
            return format!("cut to {kept} bytes");
        }
        // This bit selects one of two commits.
        3 if bytes.starts_with(b"redb") => (9, 0),
        4..6 if !aimed.is_empty() => (aimed[below(aimed.len())], below(8)),
        _ => {
            let used = Vec::from_iter((0..bytes.len()).filter(|at| bytes[*at] != 0));
            (used[below(used.len())], below(8))
        }
    };
    bytes[at] ^= 1 << bit;
    format!("bit {bit} of byte {at}")
}

/// A start may create its lock, and nothing else, before it refuses a folder.
fn assert_untouched(site: &Site, files: &Files, case: &str) {
    let now = site.files();
    for name in FILES_OF_A_START {
        assert!(now.get(name) == files.get(name), "{case}: {name} was changed");
    }
}

/// Damages the folder in 100 / `stride` ways. `KNHK_DAMAGE_SEED` selects other ones.
fn no_damage_gives_a_wrong_answer(killed: bool, stride: usize) {
    let seed = std::env::var("KNHK_DAMAGE_SEED").map_or(1, |seed| seed.parse().unwrap());
    let mut rng = Rng::new(2 * seed + u64::from(killed));
    let site = Site::new(killed);
    let whole = site.files();
    assert!(FILES_OF_A_START.iter().all(|name| whole.contains_key(*name)), "{:?}", whole.keys());
    let names = Vec::from_iter(whole.keys().filter(|name| !whole[*name].is_empty()));
    for round in 0..100 {
        let file = round % names.len();
        let turn = round / names.len();
        // So each file is damaged, and each kind of damage occurs.
        if !(file + turn + usize::from(killed)).is_multiple_of(stride) {
            continue;
        }

        let name = names[file];
        let mut files = whole.clone();
        let how = damage(files.get_mut(name).unwrap(), turn, &mut rng);
        let case = format!("seed {seed}, {name}, {how}");
        site.put(&files);
        let found = site.doctor(name);
        let is_fatal = found.as_ref().is_some_and(|(_, is_fatal)| *is_fatal);
        match site.up() {
            Err(said) => {
                assert!(is_fatal, "{case}: doctor missed {said}");
                assert!(said.contains(name.as_str()) && !said.contains("newer"), "{case}: {said}");
                assert!(site.files()[name] == files[name], "{case}: it was changed");
            }
            Ok(started) if found.is_some() && name.ends_with(".wal") => {
                assert!(!is_fatal, "{case}: it started in spite of {found:?}");
                let scope = if name == "leaders.wal" { "mesh" } else { "region" };
                assert_eq!(site.claim("task", scope), NO_LEADER, "{case}");
                drop(started);
                let aside = site.path(name).with_extension("aside-1");
                assert!(
                    fs::read(aside.join(name)).unwrap() == files[name],
                    "{case}: it was changed"
                );
                let database = name.replace("wal", "redb");
                fs::rename(aside.join(&database), site.path(&database)).unwrap();
                fs::remove_dir_all(aside).unwrap();
            }
            Ok(started) => {
                assert!(!is_fatal, "{case}: it started in spite of {found:?}");
                site.assert_whole(&started, &case);
                if found.is_some() {
                    until(&case, || site.said().contains(name.as_str()).then_some(()));
                }
                let theirs = site.get("theirs");
                let is_lost = name == "others.log" && found.is_some() && theirs.is_empty();
                assert!(theirs == "of bob" || is_lost, "{case}: {theirs}");
                // An empty file is what the first format has without invitations.
                let why = if files["invitations"].is_empty() { "has expired" } else { "was used" };
                assert!(site.refusal(&started).contains(why), "{case}");
            }
        }
    }
}

#[test]
fn no_flipped_bit_or_cut_after_a_stop_gives_a_wrong_answer() {
    no_damage_gives_a_wrong_answer(false, sized(5, 1));
}

#[test]
fn no_flipped_bit_or_cut_after_a_kill_gives_a_wrong_answer() {
    no_damage_gives_a_wrong_answer(true, sized(5, 1));
}

/// Damages `file`, checks that `doctor` and the start give `advice`, and moves the file away.
fn damage_and_move_away(site: &Site, file: &str, advice: &str) {
    let bytes = fs::read(site.path(file)).unwrap();
    fs::write(site.path(file), &bytes[..bytes.len() / 2]).unwrap();
    for said in [site.doctor(file).unwrap().0, site.up().err().unwrap()] {
        assert!(said.contains(&format!("{file} is damaged")), "{said}");
        assert!(said.contains("ove it away") && said.contains(advice), "{said}");
    }
    fs::rename(site.path(file), site.folder.path(file)).unwrap();
}

#[test]
fn the_advice_for_each_small_file_and_for_the_records_works() {
    let site = Site::new(false);
    damage_and_move_away(&site, "membership", "run `knhk-mesh up`");
    site.assert_whole(&site.up().unwrap(), "membership");

    damage_and_move_away(&site, "invitations", "admit nobody");
    assert!(site.refusal(&site.up().unwrap()).contains("has expired"));

    damage_and_move_away(&site, "node.yaml", "--name, --bind and --region");
    let options = ["up", "--name", "ada", "--region", "eu", BIND[0], BIND[1], "-o", "json"];
    site.assert_whole(&site.start(site.command(&options)).unwrap(), "node.yaml");

    let key = std::path::PathBuf::from(site.folder.at("key"));
    fs::rename(site.path("node.key"), &key).unwrap();
    for said in [site.doctor("node.key").unwrap().0, site.up().err().unwrap()] {
        assert!(said.contains("node.key is missing") && said.contains("copy of it back"), "{said}");
    }
    assert!(!site.path("node.key").exists(), "no new key was made");
    fs::rename(key, site.path("node.key")).unwrap();

    damage_and_move_away(&site, "operator.key", "runs without it");
    let backup = site.folder.at("backup");
    let started = site.up().unwrap();
    assert!(site.ask(&["backup", &backup]).status.success());
    let invitation = started.1["invitation"].as_str().unwrap();
    // A member without the operator's key joins again.
    let join = |_| {
        let args = ["join", invitation, BIND[0], BIND[1]];
        let (node, greeting) = Node::member(&site.folder.path("cy"), &args, &mut command());
        node.stop();
        fs::remove_file(site.folder.path("cy/membership")).unwrap();
        greeting["node"].clone()
    };
    let [first, again] = [0, 1].map(join);
    assert_eq!(first, again);
    drop(started);

    damage_and_move_away(&site, "state.redb", "restore FILE --newest");
    assert!(site.ask(&["restore", &backup, "--newest"]).status.success());
    site.assert_whole(&site.up().unwrap(), "state.redb");
}

#[test]
fn the_only_voter_grants_nothing_after_damage_until_it_is_told_to_and_a_copy_keeps_done_tasks() {
    let site = Site::new(false);
    for (file, scope, has_copy) in
        [("leaders-region.redb", "region", true), ("leaders.redb", "mesh", false)]
    {
        let copy = site.folder.path("copy");
        fs::copy(site.path(file), &copy).unwrap();
        damage_and_move_away(&site, file, "leaders recover --yes");
        let started = site.up().unwrap();
        assert_eq!(site.claim("task", scope), NO_LEADER);
        drop(started);
        if has_copy {
            fs::rename(copy, site.path(file)).unwrap();
        }
        let _started = site.up().unwrap();
        until("the recovery", || {
            let recovered = site.ask(&["leaders", "recover", "--yes", "--scope", scope]);
            (recovered.status.success() || text(&recovered.stderr).contains("are healthy"))
                .then_some(())
        });
        site.finish("new", scope);
        let listed = text(&site.ask(&["claims", "--scope", scope]).stdout);
        assert_eq!(listed.contains("task"), has_copy, "{listed}");
    }
}

#[test]
fn a_missing_write_ahead_log_of_claims_is_named_and_the_advice_works() {
    let site = Site::new(true);
    fs::remove_file(site.path("leaders.wal")).unwrap();
    let database = fs::read(site.path("leaders.redb")).unwrap();
    let (said, is_fatal) = site.doctor("leaders.wal").unwrap();
    assert!(said.contains("leaders.wal is damaged") && said.contains("missing"), "{said}");
    assert!(said.contains("start the node") && !is_fatal, "{said}");

    let _started = site.up().unwrap();
    assert_eq!(site.claim("task", "mesh"), NO_LEADER);
    assert!(site.ask(&["leaders", "recover", "--yes"]).status.success());
    site.finish("new", "mesh");
    assert!(fs::read(site.path("leaders.aside-1/leaders.redb")).unwrap() == database);
}

#[test]
fn a_done_task_stays_done_when_one_of_three_voters_moves_its_damaged_file_away() {
    let folder = Folder::new();
    let member = |name, args: &[&str]| {
        Node::member(&folder.path(name), &[args, &BIND].concat(), &mut command())
    };
    let (ada, first) = member("ada", &["up"]);
    let join = ["join", first["invitation"].as_str().unwrap()];
    let others = ["bob", "eve"].map(|name| member(name, &join).0);
    let claim = |node: &Node| {
        let mut claim = node.command(&["claim", "task", "--wait", "--ttl", "5s"]);
        claim.args(["--", "echo", "ran"]).finish()
    };
    for node in &others {
        until("three voters", || {
            (node.json(&["leaders"])[0]["voters"].as_array()?.len() == 3).then_some(())
        });
    }
    until("a done task", || (claim(&ada).status.code() == Some(DONE)).then_some(()));
    ada.stop();
    fs::write(folder.path("ada/leaders.redb"), "").unwrap();
    let mut up = command();
    let refused = up.arg("up").args(BIND).args(["--data-dir", &folder.at("ada")]).finish();
    assert!(text(&refused.stderr).contains("move it away and start the node again"));
    fs::rename(folder.path("ada/leaders.redb"), folder.path("damaged")).unwrap();
    let ada = Node::start(&folder.path("ada"), &["--seeds", &others[0].address]);
    let decided = until("a leader", || Some(claim(&ada)).filter(|c| c.status.code() != Some(7)));
    assert_eq!((decided.status.code(), &*text(&decided.stdout)), (Some(DONE), ""));
}

/// Gives all files the form in which release 0.1.0 wrote them.
fn make_older(site: &Site) -> Files {
    for file in ["leaders.redb", "leaders-region.redb"] {
        let database = Database::open(site.path(file)).unwrap();
        let transaction = database.begin_write().unwrap();
        assert!(transaction.delete_table(META).unwrap(), "{file} has no number");
        transaction.commit().unwrap();
    }
    let mut files = site.files();
    files.remove("others.size");
    let framed = files["invitations"].clone();
    assert!(framed.starts_with(b"knhk-mesh format\x02\0\0\0"));
    files.insert("invitations".into(), framed[20..framed.len() - 32].into());
    for file in ["node.key", "operator.key", "node.yaml", "peers"] {
        let is_frame = |line: &str| line.contains("knhk-mesh format") || line.starts_with("# end");
        let lines = text(&files[file]);
        let lines: String = lines.split_inclusive('\n').filter(|line| !is_frame(line)).collect();
        files.insert(file.into(), lines.into());
    }
    site.put(&files);
    files
}

#[test]
fn a_newer_file_is_called_newer_and_no_file_of_its_folder_is_changed() {
    let site = Site::new(false);
    let older = make_older(&site);
    for file in FILES_OF_A_START {
        site.put(&older);
        let path = site.path(file);
        match file {
            "state.redb" | "leaders.redb" | "leaders-region.redb" => {
                let database = Database::open(path).unwrap();
                let transaction = database.begin_write().unwrap();
                let next: u64 = if file == "state.redb" { 5 } else { 7 };
                let format = next.to_le_bytes();
                transaction.open_table(META).unwrap().insert("format", &format[..]).unwrap();
                transaction.commit().unwrap();
            }
            "others.log" => {
                let entry = [&[7; 32][..], &[2, 4, 1, 0, 0, 0, 9]].concat();
                fs::write(path, [older[file].clone(), entry].concat()).unwrap();
            }
            "membership" | "invitations" | "others.size" => {
                let framed = b"knhk-mesh format\x04\0\0\0anything";
                fs::write(path, [&framed[..], &Sha256::digest(framed)[..]].concat()).unwrap();
            }
            _ => fs::write(path, "# knhk-mesh format 2\nanything: new\n").unwrap(),
        }
        let files = site.files();
        for said in [site.doctor(file).unwrap().0, site.up().err().unwrap()] {
            assert!(said.contains(&format!("{file} was written by a newer release")), "{said}");
            assert!(!said.contains("damaged") && !said.contains("away"), "{said}");
        }
        assert_untouched(&site, &files, file);
    }
}

#[cfg(target_os = "linux")]
#[test]
fn a_kill_at_any_operation_of_the_migration_loses_nothing() {
    let site = Site::new(false);
    let disk = crate::disk::faulty_disk();
    let older = make_older(&site);
    assert_eq!(site.doctor(""), None);
    for last in (0..).step_by(sized(7, 1)) {
        assert!(last < 1_000, "the migration never ends");
        site.put(&older);
        let mut first = site.command(&["up", BIND[0], BIND[1], "-o", "json"]);
        first.env("LD_PRELOAD", &disk).env("DISK_LAST_OPERATION", last.to_string());
        let has_started = site.start(first).is_ok();
        let case = format!("killed after {last} operations");
        let started = site.up().unwrap_or_else(|said| panic!("{case}: {said}"));
        site.assert_whole(&started, &case);
        assert_eq!(site.get("theirs"), "of bob", "{case}");
        assert!(site.refusal(&started).contains("was used"), "{case}");
        if has_started {
            assert!(last > 10, "it was never killed");
            break;
        }
    }
    // This asserts that the files have their numbers again.
    make_older(&site);
}

#[test]
fn options_that_somebody_edited_are_used() {
    let site = Site::new(false);
    let options = fs::read_to_string(site.path("node.yaml")).unwrap();
    fs::write(site.path("node.yaml"), options.replace("\"ada\"", "lovelace")).unwrap();
    assert_eq!(site.doctor("node.yaml"), None);
    assert_eq!(site.up().unwrap().1["name"], "lovelace");
    assert!(!site.said().contains("node.yaml"), "{}", site.said());

    // In a copy of the folder, this could be a flipped bit.
    let options = fs::read_to_string(site.path("node.yaml")).unwrap();
    fs::write(site.path("node.yaml"), options.replace("lovelace", "Lovelace")).unwrap();
    assert_eq!(site.up().unwrap().1["name"], "Lovelace");
    assert!(site.said().contains("node.yaml was changed"));
    assert_eq!(site.doctor("node.yaml"), None, "the warning is given once");

    // This one would remove the address.
    let options = fs::read_to_string(site.path("node.yaml")).unwrap();
    fs::write(site.path("node.yaml"), options.replace("bind: \"", "bind: #")).unwrap();
    assert!(site.up().err().unwrap().contains("node.yaml is damaged"));
}
