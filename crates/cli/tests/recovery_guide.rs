//! The commands of docs/RECOVERY.md bring back a mesh whose cloud machine is lost.

use std::net::UdpSocket;

use knhk_mesh_testkit::{DETECTION_TIMEOUT, Node, command, text, until_within};

use crate::common::home::Home;
use crate::docs::read;

/// Machines with a data folder each, and the invitation that was printed last.
struct Machines {
    home: Home,
    /// The laptops advertise this socket, which never answers, as if they were behind routers.
    router: UdpSocket,
    /// The address of the new cloud machine.
    public: String,
    invitation: String,
}

impl Machines {
    /// Runs the lines `MACHINE$ knhk-mesh ...` in a section of the guide.
    fn follow(&mut self, section: &str) {
        let guide = read("docs/RECOVERY.md");
        let (_, rest) = guide.split_once(&format!("\n## {section}\n")).unwrap();
        let lines = rest.split("\n## ").next().unwrap().lines();
        let commands = Vec::from_iter(lines.filter_map(|line| line.split_once("$ ")));
        assert!(!commands.is_empty(), "{section}");
        for (machine, line) in commands {
            let line = line.trim().strip_prefix("knhk-mesh ").unwrap();
            let line = line.split(" #").next().unwrap().replace("knhk1...", &self.invitation);
            let mut line = line.replace("cloud.example.org", &self.public);
            if line.starts_with("join") {
                let router = self.router.local_addr().unwrap();
                line += &match machine {
                    "new" => format!(" --name cloud --bind {}", self.public),
                    _ => format!(" --name {machine} --bind 127.0.0.1:0 --advertise {router}"),
                };
            }
            let (output, _) = self.home.tell(&format!("{line} --data-dir {machine}"));
            if line.starts_with("invite") {
                self.invitation = output.trim().into();
            }
        }
    }

    fn await_voter(&self, machine: &str, voter: &str) {
        until_within(DETECTION_TIMEOUT, voter, || {
            let group = &self.home.json(&format!("leaders --data-dir {machine}"))[0];
            (group["leader"] == voter).then_some(())
        });
    }
}

#[test]
fn an_admin_recovers_the_queues_and_adds_a_new_cloud_machine() {
    // No other test binds this address.
    let public = UdpSocket::bind("127.0.0.92:0").unwrap().local_addr().unwrap().to_string();
    let router = UdpSocket::bind("127.0.0.1:0").unwrap();
    let mut all = Machines { home: Home::new(), router, public, invitation: String::new() };
    let folder = all.home.folder.path("cloud");
    let up = ["up", "--always-on", "--name", "cloud", "--bind", "127.0.0.1:0"];
    let (cloud, _) = Node::member(&folder, &up, &mut command());
    all.follow("Prepare");
    cloud.await_members(3);
    assert!(cloud.tell(&["status"]).contains("\nadmins: ada, bob\n"));
    assert_eq!(cloud.json(&["peers"])[0]["admin"], true);
    until_within(DETECTION_TIMEOUT, "three copies", || {
        cloud.tell(&["status"]).contains("are stored on cloud, ada, bob\n").then_some(())
    });
    all.home.tell("task add jobs before --data-dir bob");
    cloud.kill();
    std::fs::remove_dir_all(folder).unwrap();

    all.follow("Recover the queues");
    all.home.tell("task add jobs between --data-dir ada");
    all.follow("Add a new cloud machine");
    all.await_voter("new", "cloud");
    let tasks = all.home.tell("task list jobs -o json --data-dir new").0;
    assert!(tasks.contains("before") && tasks.contains("between"), "{tasks}");
    // Whether bob still has a direct link with ada depends on timing.
    all.home.tell("down --data-dir bob");
    all.home.tell(&format!("up --detach --via {} --data-dir bob", all.public));
    all.await_voter("bob", "cloud");

    let refused = all.home.run("deny ada --data-dir new");
    assert!(text(&refused.stderr).contains("would be excluded too"), "{}", text(&refused.stderr));
    all.home.tell("deny bob --data-dir new");
    assert!(all.home.tell("denied --data-dir new").0.contains(" by the admin "));
}
