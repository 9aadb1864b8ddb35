//! All operations of the interface. The router and the OpenAPI document are made from this table.

use serde_json::{Value, json};

use crate::openapi::{self, Operation, delete, get, post, put};
use crate::{admission, agents, attached, backup, claims, faults, keys, life, loopback, mail};
use crate::{health, peers, picture, status, topics, watch};

/// The names of agents, skills and summaries, as `is_name` accepts them.
pub(crate) const NAME: &str = "^[A-Za-z0-9][A-Za-z0-9._-]{0,63}$";

pub(crate) fn all() -> impl Iterator<Item = Operation> {
    [of_keys(), of_messages(), of_agents(), of_nodes(), of_lives(), of_process()]
        .into_iter()
        .flatten()
}

/// The schema of a key, a topic or the name of a claim.
fn key() -> Value {
    json!({ "maxLength": 255, "description": "1 to 255 bytes. A `/` need not be escaped." })
}

fn of_keys() -> Vec<Operation> {
    vec![
        get("/v1/keys", keys::list)
            .named("list_keys", "Lists the keys that begin with a prefix, and their values.")
            .query(&["prefix", "scope"]),
        get("/v1/keys/{*key}", keys::get)
            .named("get_key", "Returns the value of a key.")
            .query(&["type", "scope"])
            .restrict("key", key())
            .restrict("type", json!({ "enum": keys::TYPES.map(|(_, name)| name) })),
        put("/v1/keys/{*key}", keys::put)
            .named("set_key", "Sets a key to the body.")
            .query(&["type", "ttl_ms", "scope", "agent"])
            .restrict("key", key())
            .restrict("type", json!({ "enum": ["lww", "multi"] }))
            .bytes(),
        post("/v1/keys/{*key}", keys::change)
            .named("change_key", "Changes a counter, a set, a maximum or a minimum.")
            .query(&["scope", "agent"])
            .restrict("key", key())
            .json::<keys::Change>(),
        delete("/v1/keys/{*key}", keys::delete)
            .named("delete_key", "Deletes a value, or every member of a set.")
            .query(&["scope", "agent"])
            .restrict("key", key()),
        get("/v1/watch", watch::watch)
            .named("watch", "Streams the changes of the keys that begin with a prefix.")
            .query(&["prefix", "existing", "scope"])
            .waits(),
        get("/v1/digest", status::digest)
            .named("get_digest", "Returns a hash of the node's records.")
            .query(&["scope"]),
    ]
}

fn of_messages() -> Vec<Operation> {
    let address = format!("^({}@)?[^@]*$", NAME.trim_matches(['^', '$']));
    vec![
        post("/v1/topics/{*topic}", topics::publish)
            .named("publish", "Publishes the body on a topic.")
            .query(&["scope", "agent"])
            .restrict("topic", key())
            .restrict("topic", json!({ "pattern": "^[^*]+$" }))
            .bytes(),
        get("/v1/topics/{*topic}", topics::subscribe)
            .named("subscribe", "Streams the messages on a topic. A final `*` stands for any text.")
            .query(&["since_ms", "scope"])
            .restrict("topic", key())
            .restrict("topic", json!({ "pattern": "^[^*]*[*]?$" }))
            .waits(),
        post("/v1/mail/{address}", mail::send)
            .named("send", "Sends the body to a node, or to `agent@node`.")
            .query(&["agent"])
            .restrict("address", json!({ "pattern": address, "examples": ["reviewer@ada"] }))
            .bytes(),
        get("/v1/mail", mail::sent)
            .named("list_sent", "Lists the last messages that the node sent, and their states."),
        get("/v1/inbox", mail::unread)
            .named("get_inbox", "Returns the oldest unread messages.")
            .query(&["agent", "wait"])
            .waits(),
        delete("/v1/inbox/{id}", mail::remove)
            .named("remove_read", "Removes the messages up to this one from the inbox.")
            .query(&["agent"])
            .restrict("id", json!({ "pattern": "^[0-9]+-[0-9]+$" })),
    ]
}

fn of_agents() -> Vec<Operation> {
    vec![
        get("/v1/agents", agents::find)
            .named("find_agents", "Lists the agents of the mesh that match.")
            .query(&["skill", "state", "region", "limit"]),
        put("/v1/agents/{name}", attached::attach)
            .named("attach_agent", "Attaches an agent to the node, or updates and renews it.")
            .restrict("name", json!({ "pattern": NAME }))
            .json::<agents::Attach>(),
        delete("/v1/agents/{name}", attached::detach)
            .named("detach_agent", "Detaches an agent. Its messages and claims stay.")
            .restrict("name", json!({ "pattern": NAME })),
        get("/v1/summaries/{key}", agents::summary)
            .named("get_summary", "Returns the totals of what all agents report under a key."),
        put("/v1/summaries/{key}", agents::report)
            .named("report", "Sets the number that the node or an attached agent contributes.")
            .query(&["agent"])
            .restrict("key", json!({ "pattern": NAME }))
            .json::<agents::Report>(),
        get("/v1/claims", claims::list)
            .named("list_claims", "Lists the claims that are held or done.")
            .query(&["prefix", "scope"]),
        post("/v1/claims/{*name}", claims::act)
            .named("act_on_claim", "Takes, renews or releases a claim, or marks it as done.")
            .query(&["scope", "agent"])
            .restrict("name", key())
            .json::<claims::Act>(),
    ]
}

fn of_nodes() -> Vec<Operation> {
    vec![
        get("/v1/status", status::status)
            .named("get_status", "Returns the state of the node.")
            .query(&["explain"]),
        get("/v1/ready", health::ready).named(
            "get_ready",
            "Succeeds if the node is a member, and its writes and claims work.",
        ),
        get("/v1/nodes", peers::list)
            .named("list_nodes", "Lists the other nodes.")
            .query(&["explain"]),
        get("/v1/nodes/{name}", peers::one)
            .named("get_node", "Returns the other node with this name, id or start of an id.")
            .query(&["explain"]),
        get("/v1/picture/claims", picture::claims)
            .named("get_picture_claims", "Returns the claims that the page shows."),
        get("/v1/leaders", claims::groups).named("list_leaders", "Lists the groups of leaders."),
        post("/v1/leaders", claims::found)
            .named("start_leaders", "Starts a group of leaders at this node.")
            .query(&["scope"])
            .json::<claims::Found>()
            .socket_only(),
        post("/v1/backup", backup::back_up)
            .named("back_up", "Writes a backup into a new file.")
            .json::<backup::Wanted>()
            .socket_only(),
        post("/v1/invitations", admission::invite)
            .named("invite", "Makes an invitation.")
            .json::<admission::WholeGrant>()
            .socket_only(),
        get("/v1/denials", admission::list)
            .named("list_denials", "Lists the nodes that are denied or forgotten."),
        post("/v1/denials", admission::deny)
            .named("deny", "Passes the body, a denial that the operator signed, to the mesh.")
            .bytes()
            .socket_only(),
    ]
}

fn of_lives() -> Vec<Operation> {
    vec![
        get("/v1/authors/{name}", life::one)
            .named("get_author", "Counts the records of the node with this name or id."),
        post("/v1/leave", life::leave)
            .named("leave", "Hands everything over, leaves the mesh for good, and stops the node.")
            .json::<life::Leave>()
            .socket_only(),
        post("/v1/retirements", life::retire)
            .named("retire", "Takes a member that is gone out of the mesh. Its records stay.")
            .json::<life::Retire>()
            .socket_only(),
    ]
}

fn of_process() -> Vec<Operation> {
    let all = [
        get("/v1/openapi.json", openapi::document).named("get_openapi", "Returns this document."),
        get("/v1/page", loopback::access)
            .named("get_page", "Returns the address on loopback and its token.")
            .socket_only(),
        get("/v1/picture", picture::picture)
            .named("get_picture", "Returns the mesh as the page draws it."),
        get("/v1/faults", faults::show).named("get_faults", "Returns the faults in `dev`."),
        post("/v1/faults", faults::make)
            .named("make_fault", "Makes a fault between the nodes of `dev`.")
            .json::<faults::Order>(),
        delete("/v1/faults", faults::heal)
            .named("heal", "Ends all faults in `dev`, and restarts the killed nodes."),
    ];
    all.map(Operation::without_node).into()
}
