//! The limits of links and of the number of tasks, and a state file that is gone.

use knhk_mesh::Problem;
use knhk_mesh::config::Config;
use knhk_mesh::tasks::{NewTask, TaskError};
use knhk_mesh::transport::quic::faults::Network;
use knhk_mesh_testkit::{Folder, invited, started};

use super::{is_well, node, node_with, shows};

#[tokio::test(start_paused = true)]
async fn the_number_of_unfinished_tasks_warns_and_refuses_until_the_budget_is_raised() {
    let ada = node(&Network::in_memory(1), 0).found().join().await.unwrap();
    let add = async |count| ada.queue("q").add_all(vec![NewTask::new(""); count]).await;

    // A sixth of it is for one queue.
    ada.set_task_budget(1 << 30, 600).await.unwrap();
    add(80).await.unwrap();
    let text = shows(&ada, "quota").await;
    assert!(text.contains("in the queue q use 80 % of their quota (80 of 100 tasks)"), "{text}");
    let refused = add(21).await;
    assert!(matches!(refused, Err(TaskError::Full)), "{refused:?}");

    ada.change_task_budget(None, Some(6_000)).await.unwrap();
    add(21).await.unwrap();
    is_well(&ada).await;
}

#[tokio::test(start_paused = true)]
async fn a_node_whose_links_have_reached_their_limit_says_so_until_a_member_leaves() {
    let net = Network::in_memory(1);
    let ada = node_with(&net, 0, Config { max_links: 2, ..Config::default() });
    let ada = ada.always_on(true).found().join().await.unwrap();
    let _bob = invited(node(&net, 1), &ada).await;
    let cy = invited(node(&net, 2), &ada).await;

    let text = shows(&ada, "quota").await;
    assert!(text.contains("quota for links (2 of 2)"), "{text}");
    assert_eq!(
        Vec::from_iter(ada.health().await.unwrap().problems.iter().map(Problem::subject)),
        ["links"]
    );

    cy.leave().await;
    is_well(&ada).await;
}

#[tokio::test(start_paused = true)]
async fn a_state_file_that_is_deleted_under_a_running_node_is_reported() {
    let folder = Folder::new();
    let ada = node(&Network::in_memory(1), 0).data_dir(folder.root());
    let ada = started(ada.join().await.unwrap()).await;

    std::fs::remove_file(folder.path("state.redb")).unwrap();
    let text = shows(&ada, "damaged_file").await;
    assert!(text.starts_with(&format!("{} was deleted", folder.at("state.redb"))), "{text}");
    ada.close().await;
}
