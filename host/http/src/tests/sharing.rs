//! Equal subscriptions share their queries, and no client can tell.

use futures_util::future::BoxFuture;
use futures_util::{FutureExt as _, SinkExt as _};
use raftlet_contract::Method;
use tokio_tungstenite::tungstenite::Message;

use super::server_sent_events::reply;
use super::websocket::{next, open_at};
use super::*;
use crate::app::App;
use crate::auth::authentication::Peer;
use crate::problem::Problem;
use crate::streaming::shared_subscription::Subscriber;
use crate::streaming::subscription::{Step, Subscription};

/// A subscriber to the mock node's feed, which runs only when the test polls it.
struct Reader {
    next: BoxFuture<'static, Option<(Result<Step, Problem>, Subscriber)>>,
    /// The last item that it has received.
    last: u64,
}

impl Reader {
    async fn start(app: &Arc<App>, last: u64) -> Reader {
        let (parts, ()) = hyper::Request::get("/a").body(()).unwrap().into_parts();
        let peer = Peer::new(Client::HOST.address, None);
        let grant = app.admit(&parts, &peer, app.api.admission("/a")).await.unwrap();
        let (headers, body) = Default::default();
        let request = Request { method: Method::Get, path: "/a".into(), query: last.to_string(), headers, body };
        let subscription = Subscription::new(app, (request, Consistency::Stale), grant, None);
        Reader { next: Subscriber::new(subscription).next().boxed(), last }
    }

    /// Takes one event, if there is one, and checks that it continues the feed.
    fn poll(&mut self) {
        let Some((step, subscriber)) = (&mut self.next).now_or_never().map(Option::unwrap) else { return };
        self.next = subscriber.next().boxed();
        if let Step::Update(update) = step.unwrap() {
            for item in std::str::from_utf8(update.reply.body()).unwrap().split(' ') {
                self.last += 1;
                assert_eq!(item, self.last.to_string());
            }
        }
    }
}

async fn feed() -> (Rig, Arc<App>, watch::Sender<u64>, watch::Sender<()>) {
    let (rig, length) = (Rig::new(HttpLimits::default()).await, watch::Sender::new(0));
    rig.node.set_behaviour(Behaviour::Feed(length.subscribe()));
    let shutdown = watch::Sender::new(());
    let app =
        App::new(rig.node.clone(), Arc::default(), HttpLimits::default(), rig.metrics.clone(), shutdown.subscribe());
    (rig, Arc::new(app), length, shutdown)
}

/// Polls all readers for a simulated 100 ms.
async fn settle(readers: &mut [Reader]) {
    for _ in 0..100 {
        readers.iter_mut().for_each(Reader::poll);
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn readers_at_any_pace_get_every_item_once_and_in_order() {
    for seed in 0..100 {
        let ((rig, app, length, _shutdown), mut rng) = (feed().await, fastrand::Rng::with_seed(seed));
        let mut readers = vec![Reader::start(&app, 0).await];
        for _ in 0..300 {
            // Readers with a higher number are slower.
            let some = rng.usize(..readers.len()).min(rng.usize(..readers.len()));
            match rng.u8(..20) {
                0 => readers.push(Reader::start(&app, rng.u64(..=*length.borrow())).await),
                1 if readers.len() > 3 => drop(readers.remove(some)),
                2..5 => length.send_modify(|length| *length += 1),
                5..10 => tokio::time::sleep(Duration::from_millis(rng.u64(..6))).await,
                _ => readers[some].poll(),
            }
        }
        settle(&mut readers).await;
        assert!(readers.iter().all(|reader| reader.last == *length.borrow()), "seed {seed}");

        // However they got there, they share one subscription again. It asks once more after its cursor has moved.
        rig.node.seen.lock().clear();
        length.send_modify(|length| *length += 1);
        settle(&mut readers).await;
        assert!(readers.iter().all(|reader| reader.last == *length.borrow()), "seed {seed}");
        assert_eq!(rig.node.seen.lock().len(), 2, "seed {seed}");

        drop(readers);
        rig.until("nothing is left of them", |_| Arc::strong_count(&app) == 1).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_stalled_reader_keeps_only_its_own_event() {
    let (_rig, app, length, _shutdown) = feed().await;
    let mut stalled = [Reader::start(&app, 0).await];
    settle(&mut stalled).await;
    // Each of these starts to wait for the event that the stalled reader needs, or for a later one, and leaves.
    let mut subscriptions = Vec::new();
    for last in 0..20 {
        settle(&mut [Reader::start(&app, last).await]).await;
        length.send_modify(|length| *length += 1);
        settle(&mut []).await;
        subscriptions.push(Arc::strong_count(&app));
    }
    assert!(subscriptions.iter().all(|count| *count == subscriptions[0]), "{subscriptions:?}");
    settle(&mut stalled).await;
    assert_eq!(stalled[0].last, 20);
}

#[tokio::test]
async fn an_update_is_not_older_than_the_response_before_it() {
    let rig = Rig::new(HttpLimits::default()).await;
    rig.node.set_behaviour(reply(200, "first", &[]));
    let (mut writer, mut other) = (open_at(&rig, "/a", "").await, open_at(&rig, "/a", "").await);
    for socket in [&mut writer, &mut other] {
        assert_eq!(next(socket).await, Message::text("first"));
        // After a response, the stream is certainly subscribed.
        socket.send(Message::text("hello")).await.unwrap();
        next(socket).await;
    }
    rig.node.set_behaviour(Behaviour::Gate);
    writer.send(Message::text("written")).await.unwrap();
    rig.until_in_flight(1).await;
    rig.node.set_behaviour(reply(200, "before the write", &[]));
    rig.node.changed.notify_one();
    assert_eq!(next(&mut other).await, Message::text("before the write"));
    rig.node.set_behaviour(reply(200, "after the write", &[]));
    rig.node.gate.add_permits(1);
    assert_eq!(next(&mut writer).await, Message::text("written"));
    assert_eq!(next(&mut writer).await, Message::text("after the write"));
}
