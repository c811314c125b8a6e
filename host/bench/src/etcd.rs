//! A minimal etcd client for comparisons: Put, Range and Txn of the `KV` service. The benchmark clients
//! share a few HTTP/2 connections, as in etcd's own benchmark tool.

use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use bytes::BytesMut;
use prost::Message;

use super::clients::RequestError;
use super::workload::Workload;
use raftlet_client::Url;
use raftlet_etcd::grpc::{Channel, Rejection};
use raftlet_etcd::messages::request_op::Op;
use raftlet_etcd::messages::{PutRequest, RangeRequest, RangeResponse, RequestOp, TxnRequest};

/// An answer that takes longer counts as an error.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// etcd's default for operations of one transaction.
pub const TXN_OPS_MAX: u64 = 128;
/// gRPC's code for "too many requests" and its like (etcd answers it when its backlog is full).
const RESOURCE_EXHAUSTED: u16 = 8;

#[derive(Clone)]
pub struct Etcd {
    channel: Rc<Channel>,
    workload: Workload,
    message: BytesMut,
    value: BytesMut,
}

impl Etcd {
    /// Opens `connections` connections to each node.
    pub async fn connect_all(urls: &[Url], connections: usize, workload: Workload) -> anyhow::Result<Vec<Etcd>> {
        let mut all = Vec::with_capacity(urls.len() * connections);
        for url in urls.iter().cycle().take(urls.len() * connections) {
            let channel = Rc::new(Channel::connect(url, None, RESPONSE_TIMEOUT).await?);
            all.push(Etcd { channel, workload, message: BytesMut::new(), value: BytesMut::new() });
        }
        Ok(all)
    }

    pub async fn write(&mut self, ops: Range<u64>) -> Result<(), RequestError> {
        if ops.end - ops.start == 1 {
            let put = self.put(ops.start);
            return self.call("/etcdserverpb.KV/Put", &put).await.map(drop);
        }
        let success = ops.map(|op| RequestOp { op: Some(Op::RequestPut(self.put(op))) }).collect();
        self.call("/etcdserverpb.KV/Txn", &TxnRequest { success, ..TxnRequest::default() }).await.map(drop)
    }

    /// Linearizable: that is a Range's default.
    pub async fn read(&mut self, op: u64) -> Result<(), RequestError> {
        let key = self.workload.path_of(op);
        let range = RangeRequest { key: key.as_bytes().into(), ..RangeRequest::default() };
        let response = self.call("/etcdserverpb.KV/Range", &range).await?;
        let RangeResponse { kvs, .. } = RangeResponse::decode(response).with_context(|| format!("Range {key}"))?;
        let found = kvs.first().with_context(|| format!("Range {key}: the key isn't there"))?;
        if found.value != self.workload.value(op, &mut self.value) {
            return Err(anyhow!("Range {key}: not the value that was written").into());
        }
        Ok(())
    }

    fn put(&mut self, op: u64) -> PutRequest {
        let (key, value) = (self.workload.path_of(op).into(), self.workload.value(op, &mut self.value).to_vec());
        PutRequest { key, value, ..PutRequest::default() }
    }

    async fn call(&mut self, method: &'static str, message: &impl Message) -> Result<bytes::Bytes, RequestError> {
        self.message.clear();
        message.encode(&mut self.message).expect("the buffer grows");
        let result = tokio::time::timeout(RESPONSE_TIMEOUT, self.channel.call(method, &self.message)).await;
        let result = result.map_err(|_| anyhow!("{method}: no response within {RESPONSE_TIMEOUT:?}"))?;
        result.map_err(|Rejection { code, detail }| match code {
            Some(RESOURCE_EXHAUSTED) => RequestError::Rejection(detail),
            Some(code) => anyhow!("{method}: gRPC status {code}: {detail}").into(),
            None => anyhow!("{method}: {detail}").into(),
        })
    }
}
