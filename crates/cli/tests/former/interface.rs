//! Commands, flags and keys.

use knhk_mesh_testkit::{Run, json, text};

use super::Released;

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
