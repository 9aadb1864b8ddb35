//! Tests of private modules. Their source is included here, which costs less than compiling the
//! whole library again for unit tests.
#![allow(dead_code, unreachable_pub, reason = "the tests use only a part of each module")]

#[path = "../../src/proxy/addresses.rs"]
mod addresses;
#[path = "../../src/proxy/first_event.rs"]
mod first_event;
#[path = "../../src/proxy/health.rs"]
mod health;
#[path = "../../src/state/host.rs"]
mod host;
#[path = "../../src/state/page_tokens.rs"]
mod page_tokens;
#[path = "../../src/state/seen.rs"]
mod seen;
#[path = "../../src/client/short_path.rs"]
mod short_path;
#[path = "../../src/proxy/slots.rs"]
mod slots;
#[path = "../../src/state/token_rights.rs"]
mod token_rights;
#[path = "../../src/state/tokens.rs"]
mod tokens;
#[path = "../../src/server/unix_socket.rs"]
mod unix_socket;
#[path = "../../src/state/updates.rs"]
mod updates;
#[path = "../../src/wire.rs"]
mod wire;

mod agent_programs;
mod dormant_agents;
mod framing;
mod server_health;
mod server_urls;
mod similar_names;
mod sockets;
mod token_table;
