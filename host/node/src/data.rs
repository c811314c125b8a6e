//! Serves `/_/data` and `/_/sql` on the admin port. The format and the import are in `raftlet_group::data`.

use std::sync::Arc;

use bytes::Bytes;
use raftlet_contract::record_keys::to_hex;
use raftlet_contract::sql::{Rows, Value};
use raftlet_group::data::{self, Import, Page, Selection};
use raftlet_http::{DataError, DataRequest, DataResponse};
use raftlet_platform::thread;
use raftlet_program::{ChangeError, database};
use raftlet_state::Mount;
use serde_json::json;

use crate::admin::AdminService;

/// How many blocks of a database an export reads at once.
const CHUNK_BLOCKS: u32 = 64;

impl AdminService {
    pub(super) async fn serve_data(
        &self,
        path: &str,
        request: DataRequest,
        is_authorized: &(dyn Fn() -> bool + Sync),
    ) -> Result<DataResponse, DataError> {
        let is_stale = matches!(request, DataRequest::List { is_stale: true, .. });
        let state = if is_stale { Ok(self.group.view.borrow().clone()) } else { self.current_state(path).await };
        let mount = state.map_err(DataError::Unavailable)?.mount(path).filter(|mount| mount.is_compiled()).cloned();
        let (mount, deployer) = (Arc::new(mount.ok_or(DataError::NoModule)?), &self.group.deployer);
        let changed = |count: u64| DataResponse::Json(json!({ "changes": count }).to_string().into());
        match request {
            DataRequest::List { table, prefix, key, after, limit, for_display, .. } => {
                let (selection, page) = (Selection { table, prefix, key }, Page { after, limit, for_display });
                read(mount, move |mount| data::page(&mount, &selection, &page))
                    .await
                    .map(|page| DataResponse::Json(page.into()))
            }
            DataRequest::Export { table } => {
                let is_migrating = mount.migration.is_some();
                let chunks = read(mount, |mount| data::export(mount, table)).await.map_err(|error| match error {
                    DataError::NotFound(reason) if is_migrating => DataError::Unavailable(reason),
                    other => other,
                })?;
                Ok(DataResponse::Lines(Box::new(chunks.map(Bytes::from))))
            }
            DataRequest::Import { lines, first_line, table, force, is_dry_run } => {
                let import = Import { lines, first_line, table, force, is_dry_run };
                deployer.import(path, import, is_authorized).await.map(changed).map_err(DataError::Change)
            }
            DataRequest::Delete { table, key } => {
                let change = read(mount, move |mount| data::deletion(&mount, table.as_deref(), &key)).await?;
                deployer.change_one(path, change, is_authorized).await.map(|_| changed(1)).map_err(DataError::Change)
            }
            DataRequest::Sql { statements, may_write } => {
                let rows = deployer.run_sql(mount, (statements, may_write), is_authorized).await;
                let rows = rows.map_err(DataError::Change)?;
                // The statements may have written, so a failure here is no rejection.
                let encoded = thread::spawn_blocking(move || rows_json(&rows)).await;
                let failed =
                    |reason| DataError::Change(ChangeError::Unknown(format!("the result can't be sent: {reason}")));
                encoded.map(DataResponse::Json).map_err(failed)
            }
            DataRequest::ExportDatabase => {
                mount.check_has_sql().map_err(DataError::NotFound)?;
                let firsts = (0..=u32::MAX).step_by(CHUNK_BLOCKS as usize);
                let chunks = firsts.map(move |first| Bytes::from(database::read(&mount.map, first, CHUNK_BLOCKS)));
                Ok(DataResponse::Database(Box::new(chunks.take_while(|chunk| !chunk.is_empty()))))
            }
        }
    }
}

fn rows_json(rows: &Rows) -> Vec<u8> {
    let value = |value: &Value| match value {
        Value::Null => json!(null),
        Value::Integer(number) => json!(number),
        Value::Real(number) if number.is_infinite() => json!(if *number > 0.0 { "Inf" } else { "-Inf" }),
        Value::Real(number) => json!(number),
        Value::Text(text) => json!(text),
        Value::Blob(bytes) => json!({ "hex": to_hex(bytes) }),
    };
    let columns = Vec::from_iter(rows.columns.iter().map(|column| &column.name));
    // Row by row, because a tree of JSON values would take several times the memory.
    let mut text = format!("{{\"columns\":{},\"changes\":{},\"rows\":[", json!(columns), rows.changes);
    for (at, row) in rows.iter().enumerate() {
        text += if at == 0 { "" } else { "," };
        text += &serde_json::Value::from_iter(row.iter().map(value)).to_string();
    }
    (text + "]}").into()
}

/// Looking for tables can scan the whole store.
async fn read<T: Send + 'static>(
    mount: Arc<Mount>,
    work: impl FnOnce(Arc<Mount>) -> Result<T, String> + Send + 'static,
) -> Result<T, DataError> {
    let read = thread::spawn_blocking(move || work(mount)).await;
    read.map_err(|reason| DataError::Unavailable(reason.to_string()))?.map_err(DataError::NotFound)
}
