//! What a session may do. With `--allow` or `--role`, it makes an agent token, and sends all its
//! requests with that. So the node enforces the rights, and the list of tools only reflects them.

use knhk_mesh::{Right, Rights, Verb};
use knhk_mesh_gateway::operations::{CreateToken, GetRights, RevokeToken};
use knhk_mesh_gateway::tokens::NewToken;

use crate::control::link::Link;
use crate::failure::{Code, Failure};
use crate::flags::AgentRights;

/// What a tool needs to be of any use.
#[derive(Clone, Copy)]
pub(super) enum Needs {
    /// Nothing, because it only reads.
    Look,
    /// Any right of a token, because it acts on the agent's own inbox.
    Own,
    /// A right with this verb.
    Right(Verb),
    /// The right to manage a queue, or to add to one.
    Reply,
    /// The right to claim some path.
    Path,
}

impl Needs {
    /// Whether the tool takes or ends claims or paths.
    pub(super) const fn is_for_claiming(self) -> bool {
        matches!(self, Needs::Path | Needs::Right(Verb::Claim))
    }

    /// Whether the tool takes or ends claims, paths or tasks.
    pub(super) const fn is_for_holding(self) -> bool {
        self.is_for_claiming() || matches!(self, Needs::Right(Verb::Work))
    }

    pub(super) fn is_met_by_token(self, rights: &Rights) -> bool {
        self.is_met_by_pass(rights) && (matches!(self, Needs::Look) || !is_read_only(rights))
    }

    pub(super) fn is_met_by_pass(self, rights: &Rights) -> bool {
        let is_path =
            |right: &Right| right.verb() == Verb::Claim && right.name().starts_with("path:");
        match self {
            Needs::Look | Needs::Own => true,
            Needs::Right(verb) => rights.allows_any(verb),
            Needs::Reply => rights.allows_any(Verb::Manage) || rights.allows_any(Verb::Add),
            Needs::Path => rights.allows(Verb::Claim, "path:") || rights.iter().any(is_path),
        }
    }
}

fn is_read_only(rights: &Rights) -> bool {
    !rights.is_all() && rights.iter().next().is_none()
}

pub(super) struct Access {
    /// The rights of the session's token; all if it has none.
    pub(super) own: Rights,
    /// The same as texts, with those that only let it read; `None` without a token.
    pub(super) texts: Option<Vec<String>>,
    /// The rights of the node when the session began.
    pub(super) node: Rights,
    /// The id of the token, and the link without it, on which it can be revoked.
    token: Option<(String, Link)>,
}

impl Access {
    /// Returns the link for the requests of `agent` too. `owner` must not be a persistent link.
    pub(super) async fn open(
        owner: Link,
        agent: &str,
        own: Rights,
        flags: &AgentRights,
    ) -> Result<(Access, Link), Failure> {
        let link = owner.clone().persistent().for_agent(Some(agent.into()));
        let node = owner.call(GetRights::new()).await?.node.map_or_else(Rights::all, |texts| {
            let known = texts.iter().filter_map(|text| text.parse().ok());
            Rights::only(known).unwrap_or_default()
        });
        if own.is_all() {
            return Ok((Access { own, texts: None, node, token: None }, link));
        }

        let mut wanted = NewToken::new(agent);
        wanted.allow.clone_from(&flags.allow);
        wanted.roles.clone_from(&flags.roles);
        wanted.session = true;
        let created = owner.call(CreateToken::new(wanted)).await?;
        let texts = Some(created.info.rights);
        let access = Access { own, texts, node, token: Some((created.info.id, owner)) };
        Ok((access, link.with_token(&created.token)))
    }

    /// Checks that the token may write `name`. A tool that reads before it writes would otherwise
    /// name the right to read as the missing one.
    pub(super) fn require_write(&self, name: &str) -> Result<(), Failure> {
        let Err(missing) = self.own.require(Verb::Write, name) else { return Ok(()) };

        let message = format!("{missing} in the token of this session");
        let help = "nothing was changed; the user can grant it, with --allow for `knhk-mesh mcp`";
        let mut details = serde_json::Map::new();
        details.insert("right".to_owned(), format!("write:{name}").into());
        Err(Failure::new(Code::Denied, &message, help).with_details(details))
    }

    /// Whether the agent can change nothing, not even attach itself.
    pub(super) fn is_read_only(&self) -> bool {
        is_read_only(&self.own)
    }

    pub(super) async fn close(&self) {
        if let Some((id, owner)) = &self.token {
            // If this fails, the secret still ends with this process.
            let _ = owner.call(RevokeToken::new(id)).await;
        }
    }
}
