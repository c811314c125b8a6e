//! Chat rooms. Browsers connect over WebSocket, applications over gRPC (`chat.proto`), and curl over HTTP. The host
//! turns all three into ordinary requests to this module.

use raftlet_machine::axum::response::Html;
use raftlet_machine::web::Proto;
use raftlet_machine::web::prelude::*;
use serde::{Deserialize, Serialize};

#[derive(Clone, PartialEq, prost::Message, Deserialize)]
struct Room {
    #[prost(string, tag = "1")]
    room: String,
}

#[derive(Clone, PartialEq, prost::Message, Deserialize)]
struct Line {
    /// HTTP requests give the room in the path instead.
    #[prost(string, tag = "1")]
    #[serde(default)]
    room: String,
    #[prost(string, tag = "2")]
    name: String,
    #[prost(string, tag = "3")]
    text: String,
}

#[derive(Clone, PartialEq, prost::Message, Serialize, Deserialize)]
struct Message {
    #[prost(uint64, tag = "1")]
    id: u64,
    #[prost(string, tag = "2")]
    room: String,
    #[prost(string, tag = "3")]
    name: String,
    #[prost(string, tag = "4")]
    text: String,
}

#[derive(Clone, PartialEq, prost::Message)]
struct Messages {
    #[prost(message, repeated, tag = "1")]
    messages: Vec<Message>,
}

impl Record for Message {
    const TABLE: &'static str = "messages";
    type Key = (String, u64);

    fn key(&self) -> (String, u64) {
        (self.room.clone(), self.id)
    }

    fn indexes(&self) -> Vec<Index> {
        vec![Index::new("room", self.room.clone())]
    }
}

fn add(store: &mut Store, ctx: &Context, Line { room, name, text }: Line) -> Result<Message, Problem> {
    if name.is_empty() || text.is_empty() {
        return Err(Problem::bad_request("a line has a name and a text, and neither may be empty"));
    }
    let message = Message { id: ctx.command_number, room, name, text };
    store.save(&message)?;
    Ok(message)
}

/// Posts a message. Every subscriber of the room receives it, including the sender.
async fn post_message(
    (mut store, ctx): (Store, Context),
    Path(room): Path<String>,
    Json(line): Json<Line>,
) -> Result<StatusCode, Problem> {
    add(&mut store, &ctx, Line { room, ..line }).map(|_| StatusCode::NO_CONTENT)
}

async fn list_messages(
    store: Store,
    Path(room): Path<String>,
    paging: Query<Paging>,
) -> Result<(Follow, Json<Vec<Message>>), Problem> {
    let (follow, messages) = store.find("room", room).feed(&paging)?;
    Ok((follow, Json(messages)))
}

async fn post_message_proto(
    (mut store, ctx): (Store, Context),
    Proto(line): Proto<Line>,
) -> Result<Proto<Message>, Problem> {
    add(&mut store, &ctx, line).map(Proto)
}

async fn listen(
    store: Store,
    paging: Query<Paging>,
    Proto(Room { room }): Proto<Room>,
) -> Result<(Follow, Proto<Messages>), Problem> {
    let (follow, messages) = store.find("room", room).feed(&paging)?;
    Ok((follow, Proto(Messages { messages })))
}

/// Handles one message of the bidirectional stream `Talk`. A line without text joins the room: the `Follow` header of
/// the empty response subscribes the stream to [`talk_feed`].
async fn talk(
    (mut store, ctx): (Store, Context),
    Proto(line): Proto<Line>,
) -> Result<(StatusCode, Option<Follow>, ()), Problem> {
    let joined = line.text.is_empty().then(|| Follow(in_room(&line.room, "after=")));
    if joined.is_none() {
        add(&mut store, &ctx, line)?;
    }
    Ok((StatusCode::NO_CONTENT, joined, ()))
}

async fn talk_feed(
    store: Store,
    Query(Room { room }): Query<Room>,
    paging: Query<Paging>,
) -> Result<(Follow, Proto<Messages>), Problem> {
    let (Follow(next), messages) = store.find("room", &room).feed(&paging)?;
    Ok((Follow(in_room(&room, &next)), Proto(Messages { messages })))
}

fn in_room(room: &str, next: &str) -> String {
    format!("room={}&{next}", percent_encode(room.as_bytes()))
}

fn router() -> Router {
    Router::new()
        .route("/", get(async || Html(include_str!("page.html"))))
        .route("/rooms/{room}", get(list_messages).post(post_message))
        .route("/chat.Chat/Say", post(post_message_proto))
        .query("/chat.Chat/Listen", post(listen))
        .route("/chat.Chat/Talk", get(talk_feed).post(talk))
}

raftlet_machine::serve!(router);

#[cfg(test)]
mod tests;
