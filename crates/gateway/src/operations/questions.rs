//! Questions. `POST /v1/questions/{address}` asks one and waits. It arrives as a letter in the
//! inbox of the receiver, which answers it with `POST /v1/answers/{id}`.

use std::time::Duration;

use hyper::body::Bytes;
use knhk_mesh::{AskError, ReplyError, Unanswerable};
use serde_json::json;

use super::mail::{
    Letter, address_schema, id_schema, letter, may_send, not_sent, parse_id, permitted,
};
use crate::error::{Code, Error};
use crate::operation::{Call, Needs, operation};

const DEFAULT_TIMEOUT_MS: u64 = 30_000;

operation! {
    /// Asks a node, an agent or `agent@node` the question in the body, and waits for the answer.
    Ask {
        route: post("/v1/questions/{address}").by_agent().waits_until_timeout().traced(),
        path: { address: String = address_schema() },
        query: {
            /// How long to wait for the answer (default 30 s, at most seven days).
            timeout_ms: Option<u64>,
        },
        body: { content: Bytes },
        answer: Letter,
        errors: [Ambiguous, Unanswerable, Busy],
        needs: Needs::Right("send:RECEIVER", |op, may| may_send(&op.address, may)),
        handler: ask,
    }
}

async fn ask(Ask { address, timeout_ms, content }: Ask, call: Call) -> Result<Letter, Error> {
    let _permit = call.served.stream_permit()?;
    let address = permitted(&call, address).await?;
    let timeout = Duration::from_millis(timeout_ms.unwrap_or(DEFAULT_TIMEOUT_MS));
    let error = match call.node.ask(&address, content, timeout).await {
        Ok(answer) => {
            let name = call.host.name_of(answer.sender).await?;
            return Ok(letter(answer, name));
        }
        Err(error) => error,
    };
    Err(match error {
        AskError::Address(error) => not_sent(&call.node, error).await,
        AskError::TooLarge { .. } => Error::with_code(Code::TooLarge, error, "nothing was asked"),
        AskError::Unanswerable { ref address, cause } => {
            let details = json!({ "address": address, "cause": cause.name() });
            Error::with_code(Code::Unanswerable, &error, &advice(address, cause)).with(&details)
        }
        AskError::Timeout(_) => {
            let help = "the agent may have read the question; a longer timeout gives it more time";
            Error::with_code(Code::Timeout, error, help)
        }
        AskError::Stopped(stopped) => stopped.into(),
        error => Error::with_code(Code::Failed, error, "see the log of the node"),
    })
}

fn advice(address: &str, cause: Unanswerable) -> String {
    let node = address.rsplit('@').next().unwrap_or(address);
    let send = "a message waits until it is read: `knhk-mesh send`";
    match cause {
        Unanswerable::NotAllowed => "`knhk-mesh status` shows the rights of this node".into(),
        Unanswerable::Failed => "it would fail again: change the question, or fix the agent".into(),
        Unanswerable::NodeLeft => "`knhk-mesh agents` lists the agents".into(),
        Unanswerable::Full | Unanswerable::NodeStarting => format!("ask again later; {send}"),
        Unanswerable::NodeAbsent => format!("`knhk-mesh peers` shows when {node} is back; {send}"),
        Unanswerable::NoReader => format!("`knhk-mesh agents` lists the agents; {send}"),
        _ => format!("the agent may have read the question; {send}"),
    }
}

operation! {
    /// Answers the question with this id with the body.
    Answer {
        route: post("/v1/answers/{id}").by_agent(),
        path: { id: String = id_schema() },
        body: { content: Bytes },
        answer: (),
        errors: [Conflict, TooLate, Busy],
        needs: Needs::Own,
        handler: answer,
    }
}

async fn answer(Answer { id, content }: Answer, call: Call) -> Result<(), Error> {
    call.node.reply(parse_id(&id)?, content).await.map_err(|error| {
        let send = "to reach the asker anyway, send it a message";
        let (code, help) = match error {
            ReplyError::Unknown(_) => (
                Code::NotFound,
                "answer in the name of the agent that was asked (`--as`); if the message is not a \
                 question, or the node has restarted since, send a message instead",
            ),
            ReplyError::Answered => (Code::Conflict, send),
            ReplyError::Late | ReplyError::Refused | ReplyError::LinkLost => (Code::TooLate, send),
            ReplyError::TooLarge { .. } => (Code::TooLarge, "the question still waits"),
            ReplyError::Busy => (Code::Busy, "the question still waits: try again"),
            ReplyError::Stopped(stopped) => return stopped.into(),
            _ => (Code::Failed, "see the log of the node"),
        };
        Error::with_code(code, error, help)
    })
}
