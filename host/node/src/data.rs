//! Serves `/_/data` and `/_/sql` on the admin port. The format and the import are in `raftlet_group::data`.

use std::sync::Arc;

use bytes::Bytes;
use raftlet_admin::DataChanged;
use raftlet_admin::DataRequest;
use raftlet_contract::record_keys::to_hex;
use raftlet_contract::sql::{Rows, Value};
use raftlet_group::data::{self, Import, Page, Selection};
use raftlet_http::{DataError, DataResponse};
use raftlet_platform::thread;
use raftlet_program::MEMORY_FULL;
use raftlet_program::Rejection;
use raftlet_program::database;
use raftlet_state::Mount;
use serde_json::json;

use crate::admin::AdminService;

/// How many blocks of a database an export reads at once.
const CHUNK_BLOCKS: u32 = 64;
/// How much of a SQL result is encoded at once.
const CHUNK_BYTES: usize = 64 << 10;

impl AdminService {
    pub(super) async fn serve_data(&self, path: &str, request: DataRequest) -> Result<DataResponse, DataError> {
        let is_stale = matches!(request, DataRequest::List { is_stale: true, .. });
        let state = if is_stale { Ok(self.group.view.borrow().clone()) } else { self.current_state(path).await };
        let mount = state.map_err(DataError::Unavailable)?.mount(path).filter(|mount| mount.is_compiled()).cloned();
        let (mount, deployer) = (Arc::new(mount.ok_or(DataError::NoModule)?), &self.group.deployer);
        let changed = |changes| DataResponse::Changed(DataChanged { changes });
        match request {
            DataRequest::List { table, prefix, key, after, limit, for_display, .. } => {
                let (selection, page) = (Selection { table, prefix, key }, Page { after, limit, for_display });
                read(mount, move |mount| data::page(&mount, &selection, &page)).await.map(DataResponse::Page)
            }
            DataRequest::Export { table } => {
                let is_migrating = mount.migration.is_some();
                let chunks = read(mount, |mount| data::export(mount, table)).await.map_err(|error| match error {
                    DataError::NotFound(reason) if is_migrating => DataError::Unavailable(reason),
                    other => other,
                })?;
                Ok(DataResponse::Lines(Box::new(chunks.map(Bytes::from))))
            }
            DataRequest::Import { is_dry_run: false, .. } if self.group.rejects_growth() => {
                Err(DataError::Change(MEMORY_FULL.into()))
            }
            DataRequest::Import { lines, first_line, table, force, is_dry_run } => {
                let import = Import { lines, first_line, table, force, is_dry_run };
                deployer.import(path, import).await.map(changed).map_err(DataError::Change)
            }
            DataRequest::Delete { table, key } => {
                let change = read(mount, move |mount| data::deletion(&mount, table.as_deref(), &key)).await?;
                deployer.change_one(path, change).await.map(|_| changed(1)).map_err(DataError::Change)
            }
            DataRequest::Sql { statements, may_write } => {
                let rows = deployer.run_sql(mount, (statements, may_write), !self.group.rejects_growth()).await;
                Ok(DataResponse::Rows(Box::new(rows_json(rows.map_err(DataError::Change)?))))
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

/// [`raftlet_admin::SqlRows`], in chunks. One value can span several.
fn rows_json(rows: Arc<Rows>) -> impl Iterator<Item = Bytes> {
    let (columns, width) = (json!(Vec::from_iter(rows.columns.iter().map(|column| &column.name))), rows.columns.len());
    let mut text = Some(format!("{{\"columns\":{columns},\"changes\":{},\"rows\":[", rows.changes));
    let (mut at, mut offset) = (0, 0);
    std::iter::from_fn(move || {
        let mut chunk = text.take()?;
        while let Some(value) = rows.values.get(at) {
            if offset == 0 {
                chunk += if at == 0 {
                    "["
                } else if at % width == 0 {
                    "],["
                } else {
                    ","
                };
            }
            offset = write_value(&mut chunk, value, offset);
            at += usize::from(offset == 0);
            if chunk.len() >= CHUNK_BYTES {
                text = Some(String::new());
                return Some(chunk.into());
            }
        }
        Some((chunk + if at == 0 { "]}" } else { "]]}" }).into())
    })
}

/// Appends the part of a value that begins at `offset`. Returns the offset of the next part, or 0 after the last.
fn write_value(to: &mut String, value: &Value, offset: usize) -> usize {
    let ([open, close], part, end, length) = match value {
        Value::Text(text) => {
            let end = text.floor_char_boundary(offset + CHUNK_BYTES);
            let quoted = json!(text[offset..end]).to_string();
            (["\""; 2], quoted[1..quoted.len() - 1].into(), end, text.len())
        }
        Value::Blob(bytes) => {
            let end = bytes.len().min(offset + CHUNK_BYTES);
            (["{\"hex\":\"", "\"}"], to_hex(&bytes[offset..end]), end, bytes.len())
        }
        Value::Real(number) if number.is_infinite() => {
            (["\""; 2], if *number > 0.0 { "Inf" } else { "-Inf" }.into(), 0, 0)
        }
        Value::Real(number) => ([""; 2], json!(number).to_string(), 0, 0),
        Value::Integer(number) => ([""; 2], number.to_string(), 0, 0),
        Value::Null => ([""; 2], "null".into(), 0, 0),
    };
    to.extend([if offset == 0 { open } else { "" }, &part, if end == length { close } else { "" }]);
    if end == length { 0 } else { end }
}

/// Looking for tables can scan the whole store.
async fn read<T: Send + 'static>(
    mount: Arc<Mount>,
    work: impl FnOnce(Arc<Mount>) -> Result<T, Rejection> + Send + 'static,
) -> Result<T, DataError> {
    let read = thread::spawn_blocking(move || work(mount)).await;
    read.map_err(|reason| DataError::Unavailable(reason.to_string().into()))?.map_err(DataError::NotFound)
}

#[cfg(test)]
mod tests {
    use raftlet_contract::sql::Column;

    use super::*;

    #[test]
    fn a_result_of_any_size_is_valid_json_in_small_chunks() {
        for (count, length) in [(0, 0), (1, 0), (3, CHUNK_BYTES), (2, 3 * CHUNK_BYTES + 1), (5_000, 1)] {
            let (text, blob) = ("\0€\"".repeat(length), vec![7; length]);
            let row = [
                Value::Text(text.clone()),
                Value::Blob(blob.clone()),
                Value::Null,
                Value::Real(f64::INFINITY),
                Value::Integer(-1),
            ];
            let columns = vec![Column { name: "c".into(), declared_type: String::new() }; row.len()];
            let chunks = Vec::from_iter(rows_json(Arc::new(Rows {
                columns,
                values: vec![row; count].concat(),
                ..Rows::default()
            })));
            let parsed: raftlet_admin::SqlRows = serde_json::from_slice(&chunks.concat()).unwrap();
            assert!(json!(parsed.rows) == json!(vec![json!([text, { "hex": to_hex(&blob) }, null, "Inf", -1]); count]));
            assert!(chunks.iter().all(|chunk| chunk.len() < 8 * CHUNK_BYTES));
        }
    }
}
