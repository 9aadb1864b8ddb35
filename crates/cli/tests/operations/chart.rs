//! What the Helm chart renders. `make cluster` runs it on a real kubelet.

use knhk_mesh_testkit::{Folder, Run, program, text};
use serde_json::{Value, json};

use crate::common::repository;

/// Lints the chart with these values, and returns its objects.
fn render(values: &Value) -> Vec<Value> {
    let folder = Folder::new();
    folder.write("values.json", &values.to_string());
    let helm = |words: &[&str]| {
        let mut helm = program("helm");
        helm.args(words).arg(repository().join("deploy/helm/knhk-mesh"));
        let output =
            helm.arg("--set=image.repository=r").args(["-f", &folder.at("values.json")]).finish();
        assert!(output.status.success(), "{}{}", text(&output.stdout), text(&output.stderr));
        text(&output.stdout)
    };
    helm(&["lint", "--strict"]);
    let objects = helm(&["template", "mesh"]);
    objects.split("---\n").skip(1).map(|object| serde_saphyr::from_str(object).unwrap()).collect()
}

fn find<'a>(objects: &'a [Value], kind: &str, name: &str) -> &'a Value {
    objects.iter().find(|it| it["kind"] == kind && it["metadata"]["name"] == name).unwrap()
}

#[test]
#[ignore = "needs helm: make chart-test"]
fn ephemeral_pods_lack_the_role_for_backups_and_an_agent_with_a_token_lacks_the_socket() {
    let agents = json!([
        { "name": "worker", "image": "w" },
        { "name": "linter", "image": "l", "token": { "roles": ["worker:lint"] },
          "resources": { "limits": { "cpu": "50m" } } },
    ]);
    let account = json!({ "annotations": { "role": "backups" } });
    let objects = render(&json!({ "serviceAccount": account, "ephemeral": { "agents": agents } }));
    let pod = |kind, name| &find(&objects, kind, name)["spec"]["template"]["spec"];
    let (lasting, ephemeral) = (pod("StatefulSet", "mesh"), pod("Deployment", "mesh-ephemeral"));
    let roles = [lasting, ephemeral].map(|pod| {
        let name = pod["serviceAccountName"].as_str().unwrap();
        find(&objects, "ServiceAccount", name)["metadata"]["annotations"]["role"].as_str()
    });
    assert_eq!(roles, [Some("backups"), None]);
    let [worker, linter] = [0, 1].map(|at| &ephemeral["containers"][at]);
    assert_eq!(worker["resources"], json!({ "requests": { "cpu": "100m" } }));
    assert_eq!(linter["resources"], agents[1]["resources"]);
    let has_socket = |agent: &Value| agent["volumeMounts"].to_string().contains("socket");
    assert!(has_socket(worker) && !has_socket(linter) && linter["token"].is_null());
    assert!(ephemeral["initContainers"][1]["args"].to_string().contains("--role=worker:lint"));
}

#[test]
#[ignore = "needs helm: make chart-test"]
fn the_quota_of_files_leaves_room_for_a_backup_unless_it_is_given() {
    let config = json!({ "backup": { "to": "s3://safe" } });
    let with_size = |size| json!({ "lasting": { "config": config, "storage": { "size": size } } });
    let variables = json!([{ "name": "KNHK_MESH_BACKUP__TO", "value": "s3://safe" }]);
    let given = json!({ "storage": { "file_quota_mib": 0 } });
    for (values, quota) in [
        (json!({}), None),
        (json!({ "config": config }), Some(10_240)),
        (json!({ "lasting": { "extraEnv": variables } }), Some(10_240)),
        (with_size("1.5Gi"), Some(614)),
        (with_size("1Ti"), Some(10_240)),
        (json!({ "config": given, "lasting": { "config": config } }), Some(0)),
    ] {
        let objects = render(&values);
        let config = find(&objects, "ConfigMap", "mesh")["data"]["lasting.yaml"].as_str().unwrap();
        let config: Value = serde_saphyr::from_str(config).unwrap();
        assert_eq!(config["storage"]["file_quota_mib"].as_u64(), quota, "{values}");
    }
}

#[test]
#[ignore = "needs helm: make chart-test"]
fn the_last_variable_of_a_name_counts_and_maintenance_starts_no_node_or_agent() {
    let variable = |name, value| json!({ "name": name, "value": value });
    let agents =
        [json!({ "name": "a", "image": "a", "token": {}, "env": [variable("MESH_URL", "own")] })];
    let mut values = json!({
        "extraEnv": [variable("RUST_LOG", "warn"), variable("KNHK_MESH_ZONE", "rack-1")],
        "lasting": { "extraEnv": [variable("RUST_LOG", "info")], "agents": agents,
                     "podAnnotations": { "prometheus.io/scrape": "false" } },
    });
    let pod =
        |values: &Value| find(&render(values), "StatefulSet", "mesh")["spec"]["template"].clone();
    let running = pod(&values);
    let of = |kind: &str, name: &str| {
        let all = running["spec"][kind][0]["env"].as_array().unwrap().iter();
        Vec::from_iter(all.filter(|it| it["name"] == name).map(|it| it["value"].clone()))
    };
    assert_eq!(
        [
            of("initContainers", "RUST_LOG"),
            of("initContainers", "KNHK_MESH_ZONE"),
            of("containers", "MESH_URL")
        ],
        [["info"], ["rack-1"], ["own"]]
    );
    assert_eq!(running["metadata"]["annotations"]["prometheus.io/scrape"], "false");
    values["maintenance"] = true.into();
    let idle = pod(&values)["spec"].clone();
    assert!(
        idle["initContainers"].is_null()
            && idle["containers"][0]["args"].to_string().contains("--idle")
    );
}

#[test]
#[ignore = "needs helm: make chart-test"]
fn an_overridden_variable_comes_before_its_users_and_after_those_that_it_uses() {
    let variable = |name, value| json!({ "name": name, "value": value });
    let objects = render(&json!({
        "extraEnv": [variable("A", "old"), variable("C", "old"), variable("B", "$(A)")],
        "lasting": { "extraEnv": [variable("C", "$(B)"), variable("A", "new")] },
    }));
    let pod = &find(&objects, "StatefulSet", "mesh")["spec"]["template"]["spec"];
    let expected = [variable("A", "new"), variable("B", "$(A)"), variable("C", "$(B)")];
    assert!(pod["containers"][0]["env"].as_array().unwrap().ends_with(&expected), "{pod}");
}

#[test]
#[ignore = "needs helm: make chart-test"]
fn unready_pods_are_reachable_and_the_workers_scale_by_the_query_of_the_guide() {
    let backlog = json!({ "queues": ["review"], "prometheus": "http://prometheus:9090" });
    let autoscaling = json!({ "enabled": true, "minReplicas": 0, "backlog": backlog });
    let objects = render(&json!({ "ephemeral": { "autoscaling": autoscaling } }));

    let mut services = objects.iter().filter(|it| it["spec"]["clusterIP"] == "None").peekable();
    assert!(services.peek().is_some());
    assert!(services.all(|service| service["spec"]["publishNotReadyAddresses"] == true));

    let without_spaces = |text: &str| String::from_iter(text.split_whitespace());
    let trigger = &find(&objects, "ScaledObject", "mesh-ephemeral")["spec"]["triggers"][0];
    let query = without_spaces(trigger["metadata"]["query"].as_str().unwrap());
    for file in ["docs/FLEETS.md", "deploy/prometheus/rules_test.yml"] {
        let text = std::fs::read_to_string(repository().join(file)).unwrap();
        assert!(without_spaces(&text).contains(&query), "{file} lacks {query}");
    }
}
