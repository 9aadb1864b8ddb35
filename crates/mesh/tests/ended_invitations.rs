//! An invitation that has ended stays so when the disk of its inviter goes back.

use std::fs;
use std::path::Path;
use std::time::Duration;

use knhk_mesh::admission::{AdmissionError, Grant, Invitation, InvitationRefused};
use knhk_mesh::transport::quic::faults::Network;
use knhk_mesh::{JoinError, Mesh};
use knhk_mesh_testkit::{Folder, agree, eventually, invited, over};

/// Copies over the files that exist, so that nothing shows a node that its folder is a copy.
fn copy_files(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for later in fs::read_dir(to).unwrap().map(Result::unwrap) {
        if !from.join(later.file_name()).exists() {
            fs::remove_file(later.path()).or_else(|_| fs::remove_dir_all(later.path())).unwrap();
        }
    }

    for entry in fs::read_dir(from).unwrap().map(Result::unwrap) {
        let target = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy_files(&entry.path(), &target);
        } else {
            fs::write(&target, fs::read(entry.path()).unwrap()).unwrap();
        }
    }
}

async fn assert_ended(net: &Network, number: u64, invitation: Invitation) {
    let refused = over(net, number).invitation(invitation).join().await.err();
    assert!(
        matches!(
            refused,
            Some(JoinError::Admission(AdmissionError::Invitation(InvitationRefused::Ended)))
        ),
        "{refused:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn a_revoked_or_used_invitation_admits_nobody_after_a_snapshot() {
    let (net, folder) = (Network::in_memory(1), Folder::new());
    let (data, snapshot) = (folder.path("ada"), folder.path("snapshot"));
    let ada = over(&net, 1).data_dir(&data).found().join().await.unwrap();
    let bob = invited(over(&net, 2), &ada).await;
    let address = ada.local_addr();
    let restart = async || over(&net, 1).data_dir(&data).bind(address).join().await.unwrap();

    let revoked = ada.invite(Grant { uses: Some(7), ..Grant::default() }).await.unwrap();
    let used = ada.invite(Grant { uses: Some(1), ..Grant::default() }).await.unwrap();
    let open = ada.invite(Grant::default()).await.unwrap();
    ada.close().await;
    copy_files(&data, &snapshot);

    let ada = restart().await;
    let cat = over(&net, 3).invitation(used.clone()).join().await.unwrap();
    let limits = async |node: &Mesh| -> Vec<u32> {
        let listed = node.invitations(None).await.unwrap().invitations;
        listed.iter().filter_map(|(_, open)| open.uses).collect()
    };
    let listed = ada.invitations(None).await.unwrap().invitations;
    let (inviter, to_revoke) = listed.iter().find(|(_, open)| open.uses == Some(7)).unwrap();
    ada.revoke_invitation(*inviter, to_revoke).await.unwrap();
    tokio::time::sleep(Duration::from_secs(10)).await;
    agree(&[ada.clone(), bob.clone(), cat.clone()]).await;
    ada.close().await;

    copy_files(&snapshot, &data);
    let ada = restart().await;
    assert_ended(&net, 4, revoked).await;
    assert_ended(&net, 5, used).await;
    eventually(|| async { limits(&ada).await.is_empty() }).await;

    let dan = over(&net, 6).invitation(open).join().await.unwrap();
    assert_eq!(dan.mesh_id(), ada.mesh_id());
}
