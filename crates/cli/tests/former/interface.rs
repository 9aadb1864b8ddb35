//! Commands, flags, keys and programs.
#![allow(deprecated, reason = "these programs use the API of release 5034089")]

use knhk_mesh::config::{Admission, Config};
use knhk_mesh::identity::{Keypair, Signer};
use knhk_mesh::{Identity, Mesh, Options};
use knhk_mesh_testkit::{Run, TIMEOUT, json, text};

use super::Released;
use crate::common::{printed, run};

/// The program of that release's README, unchanged.
#[allow(clippy::print_stdout, reason = "it is unchanged")]
mod readme {
    include!("../released/5034089/readme.rs.txt");

    #[test]
    fn runs() {
        main().unwrap();
    }
}

#[allow(dead_code, reason = "it has to compile, and would run for ever")]
#[path = "../released/5034089/durable.rs.txt"]
mod durable;
#[allow(dead_code, reason = "it has to compile, and would run for ever")]
#[path = "../released/5034089/watch.rs.txt"]
mod watch;

#[tokio::test]
async fn options_open_a_folder_and_keep_a_list_of_members() {
    let old = Released::unpack(&["ada"]);
    let friend = Keypair::from_secret(&[1; 32]);
    let admission = Admission::allowlist(vec![friend.node_id()]);
    let config = Config { admission, ..Config::default() };
    let data_dir = Some(old.folder.path("ada"));
    let ada = Mesh::join(Options { config, data_dir, ..Options::default() }).await.unwrap();
    assert_eq!(ada.counter("visits").await.unwrap(), Some(110));

    let dialling = |identity| {
        Mesh::join(Options { identity, seeds: vec![ada.local_addr()], ..Options::default() })
    };
    let friend = dialling(Identity::New(friend)).await.unwrap();
    let stranger = dialling(Identity::Auto).await.unwrap();
    let both = async {
        while friend.links().await.unwrap().is_empty()
            || stranger.network().await.unwrap().seeds.iter().all(|seed| seed.failure.is_none())
        {
            tokio::time::sleep(std::time::Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, both).await.unwrap();
    let linked: Vec<_> = ada.links().await.unwrap().iter().map(|link| link.node).collect();
    assert!(!linked.contains(&stranger.node_id()));
}

#[test]
fn removed_commands_name_what_replaces_them() {
    for (line, by) in [("ticket --key k", "knhk-mesh invite"), ("fact list", "knhk-mesh deny")] {
        let output = run(line);
        assert_eq!(output.status.code(), Some(2));
        assert!(text(&output.stderr).contains(by), "{line}");
    }
}

#[test]
fn the_removed_flags_of_sim_change_nothing() {
    let hash = |flags: &str| {
        let report = json(printed(&format!("sim --agents 10 -o json {flags}")).as_bytes());
        report["trace_hash"].as_str().unwrap().to_owned()
    };
    for flags in ["--queue heap --wire", "--queue wheel --wire=false"] {
        assert_eq!(hash(flags), hash(""));
    }
}

#[test]
fn removed_keys_name_what_replaces_them_and_are_shown() {
    let old = Released::unpack(&[]);
    for (file, key, by) in [
        ("list.yaml", "mesh.allowlist", "knhk-mesh invite"),
        ("token.yaml", "mesh.admission", "knhk-mesh invite"),
        ("token.yaml", "mesh.committee", "knhk-mesh deny"),
        ("token.yaml", "mesh.max_authors", "admission"),
        ("big.yaml", "mesh.max_payload", "fixed quota"),
        ("open.yaml", "partition.mode", "`available`"),
    ] {
        let notes = old.printed(&format!("config check {file}"));
        assert!(notes.lines().any(|note| note.contains(key) && note.contains(by)), "{notes}");

        let shown = old.printed(&format!("config show -c {file}"));
        assert!(shown.contains(key.split('.').nth(1).unwrap()), "{shown}");
        old.folder.write("shown.yaml", &shown);
        assert_eq!(old.printed("config show -c shown.yaml"), shown);
    }
    let genesis = json(old.printed("genesis -c list.yaml -o json").as_bytes());
    assert_eq!((&genesis["name"], &genesis["admission"]), (&"007".into(), &"allowlist".into()));
}

#[test]
fn removed_variables_are_read() {
    let old = Released::unpack(&[]);
    let id = old.printed("keygen --data-dir new");
    let mut command = old.command();
    command.env("KNHK_MESH_MESH__ADMISSION", "AllowList").env("KNHK_MESH_MESH__ALLOWLIST", &id);
    let shown = text(&command.args(["config", "show"]).finish().stdout);
    assert!(shown.contains("admission: allowlist") && shown.contains(&id), "{shown}");
}

#[test]
fn a_mistake_beside_removed_keys_is_refused_at_its_line() {
    let old = Released::unpack(&[]);
    for (file, place, problem) in [
        ("mesh:\n  admission: allowlist\n", ":2:", "needs `mesh.allowlist`"),
        ("mesh:\n  admission: allowlist\n  allowlist: [ada]\n", ":3:", "node ids"),
        ("mesh:\n  admission: token\n", ":2:", "needs `mesh.admission_key`"),
        ("node:\n  token_file: t\n", ":2:", "needs `mesh.admission: token`"),
        ("mesh:\n  max_slots: 3\n", ":2:", "from 17"),
        ("mesh:\n  max_slots: 30\ngossip:\n  fanuot: 3\n", ":4:", "fanuot"),
    ] {
        old.folder.write("wrong.yaml", file);
        let output = old.run("config check wrong.yaml");
        let error = text(&output.stderr);
        assert_eq!(output.status.code(), Some(78), "{file}");
        assert!(error.contains(place) && error.contains(problem), "{error}");
    }
}

#[test]
fn only_a_folder_of_that_release_starts_with_a_lax_file_or_without_admission() {
    let old = Released::unpack(&["ada"]);
    assert!(old.refused("-c open.yaml --data-dir new").contains("not a member"));
    let lax = "topology: Flat_Mesh\nnetwork:\n  transport: tcp\n  cert_rotation_hours: 5\n\
               observability:\n  dashboards: [mine]\n  otel_endpoint: https://localhost:4317\n";
    old.folder.write("lax.yaml", lax);
    assert!(old.refused("-c lax.yaml --data-dir new").contains("dashboards"));
    assert_eq!(old.start("ada", "lax.yaml", None).get("later").as_deref(), Some("new"));
}
