use prost::Message as _;
use raftlet_machine::guest::TestHost;
use serde_json::json;

use super::*;

fn call(host: &mut TestHost<Service>, method: Method, target: &str, message: &impl prost::Message) -> Vec<u8> {
    let reply = host.send(Request::new(method, target).with_body(message.encode_to_vec()));
    assert!(reply.status < 300, "{}: {}", reply.status, String::from_utf8_lossy(&reply.body));
    reply.body
}

#[test]
fn a_room_is_a_feed() {
    let mut host = TestHost::<Service>::default();
    for number in 0..150 {
        let line = json!({ "name": "ann", "text": number.to_string() });
        assert_eq!(host.call("POST /rooms/a", line).status(), 204);
    }
    host.call("POST /rooms/b", json!({ "name": "bob", "text": "elsewhere" }));
    let (mut query, mut received) = (String::new(), Vec::new());
    loop {
        let response = host.call(&format!("GET /rooms/a?{query}"), ());
        let next = response.header("raftlet-follow").expect("a feed says where it goes on").to_owned();
        received.extend(response.json().as_array().expect("a list").iter().map(|message| message["text"].clone()));
        if next == query {
            break;
        }
        query = next;
    }
    assert_eq!(received, (0..150).map(|number| json!(number.to_string())).collect::<Vec<_>>());
    assert_eq!(host.call("POST /rooms/a", json!({ "name": "", "text": "x" })).status(), 400);
    assert_eq!(host.call("GET /rooms/a?after=xyz", ()).status(), 400);
}

#[test]
fn grpc_and_http_share_rooms() {
    let mut host = TestHost::<Service>::default();
    let line = Line { room: "a b".into(), name: "ann".into(), text: "hello".into() };
    let posted = Message::decode(&*call(&mut host, Method::Post, "/chat.Chat/Say", &line)).expect("a message");
    assert_eq!((&*posted.text, posted.id > 0), ("hello", true));
    let room = Room { room: "a b".into() };
    for (target, body) in
        [("POST /chat.Chat/Listen", &room), ("GET /chat.Chat/Talk?room=a%20b&after=", &Room::default())]
    {
        let (method, target) = target.split_once(' ').expect("both");
        let method = Method::of_name(method).expect("a method");
        let received = Messages::decode(&*call(&mut host, method, target, body)).expect("messages");
        assert_eq!(received.messages, std::slice::from_ref(&posted), "{target}");
    }
    assert_eq!(host.call("GET /rooms/a%20b", ()).json()[0]["text"], "hello");
    let join = Line { text: String::new(), ..line };
    let joined = host.send(Request::new(Method::Post, "/chat.Chat/Talk").with_body(join.encode_to_vec()));
    assert_eq!((joined.status, &*joined.headers[0].value), (204, &b"room=a%20b&after="[..]));
}
