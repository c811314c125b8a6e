//! Ranges in pages, and as they were.

use std::collections::BTreeMap;

use super::*;

const RANGE: &str = "/etcdserverpb.KV/Range";

fn all(revision: i64) -> pb::RangeRequest {
    pb::RangeRequest { key: "a".into(), range_end: "z".into(), revision, ..Default::default() }
}

fn pairs(reply: &pb::RangeResponse) -> Vec<(String, String)> {
    let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).unwrap();
    reply.kvs.iter().map(|kv| (text(&kv.key), text(&kv.value))).collect()
}

/// With few keys each goes back by itself; with many, the history is read.
#[test]
fn each_revision_is_readable_with_and_without_paging() {
    read_each_revision(23);
    read_each_revision(149);
}

fn read_each_revision(keys: u32) {
    let mut host = Host::default();
    let (mut now, mut history) = (BTreeMap::new(), Vec::new());
    for step in 0..300_u32 {
        let number = step * 7 % keys;
        let key = format!("k{number}{}", "-".repeat(if number.is_multiple_of(5) { 300 } else { 0 }));
        if step % 5 == 4 {
            let delete = pb::DeleteRangeRequest { key: key.clone().into(), ..Default::default() };
            let reply: pb::DeleteRangeResponse = call(&mut host, "/etcdserverpb.KV/DeleteRange", &delete).unwrap();
            now.remove(&key);
            history.push((reply.header.unwrap().revision, now.clone()));
        } else {
            let revision = put(&mut host, &key, &step.to_string(), 0);
            now.insert(key, step.to_string());
            history.push((revision, now.clone()));
        }
    }
    for (revision, expected) in history {
        let expected: Vec<_> = expected.into_iter().collect();
        let full: pb::RangeResponse = call(&mut host, RANGE, &all(revision)).unwrap();
        assert_eq!((pairs(&full), full.count), (expected.clone(), expected.len() as i64), "revision {revision}");
        let mut page = pb::RangeRequest { limit: 4, ..all(revision) };
        let mut seen = Vec::new();
        loop {
            let reply: pb::RangeResponse = call(&mut host, RANGE, &page).unwrap();
            assert_eq!(reply.count as usize, expected.len() - seen.len());
            seen.extend(pairs(&reply));
            if !reply.more {
                break;
            }
            page.key = [&*reply.kvs.last().unwrap().key, &[0]].concat();
        }
        assert_eq!(seen, expected, "revision {revision}");
        let counted: pb::RangeResponse =
            call(&mut host, RANGE, &pb::RangeRequest { count_only: true, ..all(revision) }).unwrap();
        assert_eq!((counted.kvs.len(), counted.count), (0, expected.len() as i64));
    }
}

#[test]
fn range_stream_reads_one_revision() {
    let mut host = Host::default();
    let large = "x".repeat(300_000);
    for key in 0..40 {
        put(&mut host, &format!("k{key:02}"), &large, 0);
    }
    let mut stream = Stream::new("/etcdserverpb.KV/RangeStream");
    let mut received: Vec<pb::RangeStreamResponse> = stream.send(&mut host, &pb::RangeRequest { limit: 38, ..all(0) });
    assert!(received.len() > 1 && stream.last_cursor.as_deref() != Some(""), "it goes on");
    put(&mut host, "k00a", "later", 0);
    put(&mut host, "k39", "later", 0);
    while stream.last_cursor.as_deref() != Some("") {
        let query = stream.last_cursor.clone().unwrap();
        let request = Request::new(Method::Post, &format!("{}?{query}", stream.path)).with_body(&*stream.body);
        let reply = host.send(request);
        received.extend(stream.received::<pb::RangeStreamResponse>(&reply));
    }
    let pages: Vec<_> = received.into_iter().map(|page| page.range_response.unwrap()).collect();
    let (last, before) = pages.split_last().unwrap();
    assert!(before.iter().all(|page| page.header.is_none() && page.count == 0 && !page.more));
    assert_eq!((last.header.as_ref().unwrap().revision, last.count, last.more), (41, 40, true));
    let keys: Vec<_> = pages.iter().flat_map(pairs).map(|(key, _)| key).collect();
    assert_eq!(keys, (0..38).map(|key| format!("k{key:02}")).collect::<Vec<_>>());
    let sorted = pb::RangeRequest { sort_order: 2, sort_target: 1, ..all(0) };
    let error = call::<pb::RangeStreamResponse>(&mut host, "/etcdserverpb.KV/RangeStream", &sorted).unwrap_err();
    assert_eq!(error, "RangeStream does not support custom sort orders");
}
