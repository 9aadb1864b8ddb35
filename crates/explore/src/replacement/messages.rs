//! Messages that a machine has acknowledged, and that nobody reads before its disk is gone.

use knhk_mesh::{MailState, Mesh};

use crate::cluster::Cluster;
use crate::node::Node;
use crate::random::{below, next_number, one_of};
use crate::rules::{KEPT_UNTIL_READ, WORK_GOES_ON, text};
use crate::timeline::note;

pub(super) struct Unread {
    sender: &'static Node,
    receiver: &'static Node,
    texts: Vec<String>,
}

impl Unread {
    /// Another member sends some, and waits until `receiver` has them on its disk.
    pub(super) async fn send(cluster: &Cluster, receiver: &'static Node) -> Unread {
        let mut others = cluster.running();
        others.retain(|node| node.number != receiver.number);
        let sender = one_of(&others);

        let texts = Vec::from_iter((0..=below(5)).map(|_| format!("<unread {}>", next_number())));
        let mut last = None;
        for message in &texts {
            let attempt = || {
                let message = message.clone();
                sender.call(
                    move |mesh| async move { mesh.send(&receiver.to_string(), message).await },
                )
            };
            last = Some(WORK_GOES_ON.eventually(attempt).await);
        }

        // They arrive in order.
        let check = || {
            sender.call(move |mesh| async move {
                let sent = mesh.sent().await.map_err(text)?;
                match sent.iter().find(|sent| Some(sent.id) == last).map(|sent| &sent.state) {
                    Some(MailState::Delivered) => Ok(()),
                    other => Err(format!("the last message is {other:?}")),
                }
            })
        };
        WORK_GOES_ON.eventually(check).await;
        note!("{receiver} has {texts:?} from {sender}");
        Unread { sender, receiver, texts }
    }

    /// Each has to be in the inbox of the new machine, or back in that of its sender.
    pub(super) async fn check(&self) {
        let check = || async {
            let mut found = self.sender.call(inbox_as_text).await?;
            if !self.receiver.is_gone() {
                found += &self.receiver.call(inbox_as_text).await?;
            }

            match self.texts.iter().find(|message| !found.contains(*message)) {
                Some(lost) => Err(format!("{lost} has neither arrived again nor returned")),
                None => Ok(()),
            }
        };
        KEPT_UNTIL_READ.eventually(check).await;
    }
}

async fn inbox_as_text(mesh: Mesh) -> Result<String, String> {
    let (messages, _) = mesh.unread().await.map_err(text)?;
    Ok(messages.iter().map(|message| String::from_utf8_lossy(&message.payload)).collect())
}
