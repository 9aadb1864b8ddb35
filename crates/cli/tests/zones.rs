//! Zones in `status`, `peers` and `leaders`.

use knhk_mesh_testkit::{Folder, Node, command, until};
use serde_json::json;

#[test]
fn zones_are_shown_and_one_of_several_that_has_most_voters_is_a_warning() {
    let folder = Folder::new();
    let start = |name: &str, zone: &str, how: &[&str]| {
        let how = [how, &["--zone", zone]].concat();
        Node::named(&folder.path(name), name, &how, &mut command()).0
    };
    let ada = start("ada", "a", &["up", "--always-on"]);
    let _servers = ["bob", "cy"]
        .map(|name| start(name, "a", &["join", ada.tell(&["invite"]).trim(), "--always-on"]));
    let voters = json!({ "ada": "a", "bob": "a", "cy": "a" });
    until("three voters", || (ada.json(&["leaders"])[0]["zones"] == voters).then_some(()));
    assert_eq!(ada.json(&["status"])["zone_warnings"], json!([]), "there is only one zone");
    assert_eq!(ada.json(&["peers"])[0]["zone"], "a");

    let _worker = start("di", "b", &["join", ada.tell(&["invite"]).trim()]);
    until("the worker", || (ada.json(&["status"])["zones"]["di"] == "b").then_some(()));
    let warning = "WARNING: zone a of region local has 3 of the 3 voters of the mesh";
    let status = ada.tell(&["status"]);
    assert!(status.contains("(region local, zone a)") && status.contains(warning), "{status}");
    let leaders = ada.tell(&["leaders"]);
    assert!(leaders.contains(" zone a\n") && leaders.contains(warning), "{leaders}");
    assert!(ada.json(&["leaders"])[0]["zone_warning"].is_string());

    let _spread = [("ed", "b"), ("flo", "c")].map(|(name, zone)| {
        start(name, zone, &["join", ada.tell(&["invite"]).trim(), "--always-on"])
    });
    until("spread voters", || (ada.json(&["status"])["zone_warnings"] == json!([])).then_some(()));
}
