//! `POST /v1/contacts`: tells a node where else to look for its mesh.

use knhk_mesh::Host;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::error::{Code, Error};
use crate::operation::{Call, JsonBody, Needs, operation};

/// The most hosts that one request has the node dial.
pub(super) const MAX_HOSTS: usize = 16;

/// Hosts at which members may be.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct Contacts {
    /// Each is a name or an IP address, with a port unless that is 9000.
    #[schemars(length(max = MAX_HOSTS))]
    pub hosts: Vec<String>,
}

impl Contacts {
    /// Returns the first sixteen of `hosts`.
    #[must_use]
    pub fn new(hosts: impl IntoIterator<Item = String>) -> Self {
        Contacts { hosts: hosts.into_iter().take(MAX_HOSTS).collect() }
    }
}

impl JsonBody for Contacts {}

operation! {
    /// Dials these hosts now, and again while the node misses members. It answers at once.
    AddContacts {
        route: post("/v1/contacts"),
        body: { contacts: Contacts },
        answer: Contacts,
        errors: [],
        needs: Needs::Socket,
        handler: add_contacts,
    }
}

async fn add_contacts(
    AddContacts { contacts }: AddContacts,
    call: Call,
) -> Result<Contacts, Error> {
    call.node.look_at(parse_hosts(&contacts.hosts)?);
    Ok(contacts)
}

pub(super) fn parse_hosts(hosts: &[String]) -> Result<Vec<Host>, Error> {
    if hosts.len() > MAX_HOSTS {
        let message = format!("there are more than {MAX_HOSTS} hosts");
        return Err(Error::with_code(Code::Usage, message, "name fewer"));
    }
    let hosts: Result<Vec<Host>, _> = hosts.iter().map(|host| host.parse()).collect();
    hosts.map_err(|why| Error::with_code(Code::Usage, why, "correct the host"))
}
