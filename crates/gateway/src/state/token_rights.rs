//! The rights of an agent token: those that a member can have, and `read:` (ADR 0173). A member
//! reads all that it replicates, so only the gateway knows that verb.

use knhk_mesh::{Right, Rights, Verb};

use crate::error::{Code, Error};

const READ: &str = "read:";

/// What an agent token may do and read.
#[derive(Clone, Debug)]
pub struct TokenRights {
    /// Always a list, and never [`Rights::all`].
    pub(crate) actions: Rights,
    /// The names that it reads besides those in `actions`. `None` if it reads everything, because
    /// it has no rights, or was made by release 0.1.6 or before.
    pub(crate) reads: Option<Vec<String>>,
}

impl TokenRights {
    /// The rights of a token that reads everything, and changes nothing.
    #[must_use]
    pub fn reader() -> Self {
        TokenRights { actions: Rights::none(), reads: None }
    }

    /// The sum of the texts of `--allow` and `--role`.
    ///
    /// # Errors
    /// [`Code::Usage`] names the first text that is not valid.
    pub fn parse(allow: &[String], roles: &[String]) -> Result<Self, Error> {
        let mut reads = Vec::new();
        let mut others = Vec::new();
        for text in allow {
            match text.strip_prefix(READ) {
                Some(name) => reads.push(readable_name(name)?),
                None => others.push(text.clone()),
            }
        }

        let mut actions = Rights::parse(&others, roles).map_err(invalid)?;
        if actions.is_all() {
            actions = Rights::none();
        }
        if reads.is_empty() && actions.iter().next().is_none() {
            return Ok(TokenRights::reader());
        }

        if roles.iter().any(|role| role == "reader") {
            reads = vec!["*".into()];
        }
        reads.sort_unstable();
        reads.dedup();
        let bytes: usize = reads.iter().map(String::len).sum();
        if reads.len() > Rights::MAX_COUNT || bytes > Rights::MAX_LEN {
            return Err(invalid(knhk_mesh::InvalidRight::TooMany));
        }
        Ok(TokenRights { actions, reads: Some(reads) })
    }

    /// The rights that change something.
    #[must_use]
    pub const fn actions(&self) -> &Rights {
        &self.actions
    }

    /// All rights as texts.
    #[must_use]
    pub fn texts(&self) -> Vec<String> {
        let reads = self.reads.iter().flatten().map(|name| format!("{READ}{name}"));
        self.actions.iter().map(Right::to_string).chain(reads).collect()
    }
}

/// Checks the name in `read:NAME`. One that ends in `/` stands for all that is below it.
fn readable_name(name: &str) -> Result<String, Error> {
    let pattern = if name.ends_with('/') { format!("{name}*") } else { name.to_owned() };

    // The names of all verbs follow the same rules.
    if Right::new(Verb::Write, &pattern).is_err() {
        return Err(invalid(knhk_mesh::InvalidRight::Name(format!("{READ}{name}"))));
    }
    Ok(pattern)
}

fn invalid(why: knhk_mesh::InvalidRight) -> Error {
    let help = "no token was made. For example: --allow 'write:ci/*' --allow 'read:docs/*' --role \
                worker:lint";
    Error::with_code(Code::Usage, why, help)
}
