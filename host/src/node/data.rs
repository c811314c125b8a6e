//! Serves `/_/data` on the admin port. The format and the import are in `raftlet_group::data`.

use std::sync::Arc;

use bytes::Bytes;
use raftlet_group::data::{self, Import, Page, Selection};
use raftlet_http::{DataError, DataRequest, DataResponse};
use raftlet_state::Mount;
use serde_json::json;

use super::operate::Operator;

impl Operator {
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
                let pieces = read(mount, |mount| data::export(mount, table)).await.map_err(|error| match error {
                    DataError::NotFound(why) if is_migrating => DataError::Unavailable(why),
                    other => other,
                })?;
                Ok(DataResponse::Lines(Box::new(pieces.map(Bytes::from))))
            }
            DataRequest::Import { lines, first_line, table, force, is_dry_run } => {
                let import = Import { lines, first_line, table, force, is_dry_run };
                deployer.import(path, import, is_authorized).await.map(changed).map_err(DataError::Rejected)
            }
            DataRequest::Delete { table, key } => {
                let change = read(mount, move |mount| data::deletion(&mount, table.as_deref(), &key)).await?;
                deployer.change_one(path, change, is_authorized).await.map(|()| changed(1)).map_err(DataError::Rejected)
            }
        }
    }
}

/// Looking for tables can scan the whole store.
async fn read<T: Send + 'static>(
    mount: Arc<Mount>,
    work: impl FnOnce(Arc<Mount>) -> Result<T, String> + Send + 'static,
) -> Result<T, DataError> {
    let read = tokio::task::spawn_blocking(move || work(mount)).await;
    read.map_err(|why| DataError::Unavailable(why.to_string()))?.map_err(DataError::NotFound)
}
