//! An operator's access to a module's SQLite database. Reads run on this node's copy of the store. Writes and imports go through the
//! log, where `state/src/module/sql.rs` applies them.

use std::sync::Arc;

use bytes::Bytes;
use raftlet_admin::RestoreProgress;
use raftlet_contract::sql::{Rows, Value};
use raftlet_entry::Kind;
use raftlet_program::{ChangeError, Randomness, Secret, Secrets, StepContext};
use raftlet_raft::clock::now_ms;
use raftlet_state::{ChangeResult, DataChange, Mount, RestorePayload};
use tokio::sync::watch;

use super::Deployer;
use super::rehearsal::{on_thread, replica};
use super::restore::reporter;

/// `SQLITE_READONLY`
const IS_WRITE: u32 = 8;
/// The maximum size of a read's result in memory, where it stays until the operator has received it.
const RESULT_BYTES_MAX: usize = 32 << 20;

fn memory_bytes(value: &Value) -> usize {
    size_of::<Value>()
        + match value {
            Value::Text(text) => text.len(),
            Value::Blob(bytes) => bytes.len(),
            _ => 0,
        }
}

impl Deployer {
    /// Runs statements as one transaction, and returns the result of the last one. They are only logged if one of them writes.
    ///
    /// # Errors
    /// A statement has failed, or as for [`Deployer::deploy`].
    pub async fn run_sql(
        &self,
        mount: Arc<Mount>,
        (statements, may_write): (String, bool),
        may_grow: bool,
    ) -> Result<Arc<Rows>, ChangeError> {
        mount.check_has_sql()?;
        let (path, text, copy) = (mount.path().to_owned(), statements.clone(), (!may_grow).then(|| mount.clone()));
        let secrets = Secrets { key: Secret::generate(), randomness: Randomness::Derived };
        let context =
            StepContext { time_ms: Some(now_ms()), secrets: Some(secrets), is_local: true, is_unbounded: false };
        match on_thread(move || mount.read_sql(&text, &context)).await? {
            Ok(rows)
                if rows
                    .values
                    .iter()
                    .map(memory_bytes)
                    .chain(rows.columns.iter().map(|column| 6 * column.name.len()))
                    .sum::<usize>()
                    > RESULT_BYTES_MAX =>
            {
                Err(format!(
                    "the result is larger than {} MiB; select fewer rows at a time, or use `raftlet sql export`",
                    RESULT_BYTES_MAX >> 20
                )
                .into())
            }
            Ok(rows) => Ok(Arc::new(rows)),
            Err(error) if error.code != IS_WRITE => {
                Err(error.message[..error.message.floor_char_boundary(4 << 10)].into())
            }
            Err(_) if !may_write => Err("this statement writes, and is only run with --write".to_owned().into()),
            Err(_) => {
                if let Some(copy) = copy {
                    let text = statements.clone();
                    on_thread(move || copy.try_sql_cleanup(&text, &context)).await?;
                }
                let done = self.change_one(&path, DataChange::Sql(statements)).await?;
                Ok(done.result.clone()?.rows)
            }
        }
    }

    /// Replaces a module's database with a file. For `basis`, see [`super::NewModule::basis`].
    ///
    /// # Errors
    /// The file is damaged, a migration fails on it, or as for [`Deployer::deploy`].
    pub async fn import_database(
        &self,
        (path, basis): (&str, Option<u64>),
        (file, baseline): (Bytes, Option<u64>),
        progress: &watch::Sender<RestoreProgress>,
    ) -> Result<Arc<ChangeResult>, ChangeError> {
        let state = self.view.borrow().clone();
        state.mount(path).ok_or_else(|| format!("no module is deployed at {path}"))?.check_has_sql()?;
        let payload = RestorePayload::of_database(path, baseline);
        let (compiler, tried) = (self.compiler.clone(), (payload.clone(), file.clone()));
        let rehearse = move || {
            let imported = replica(&state, compiler, Secret::generate()).try_restore(&tried.0, &tried.1);
            imported
                .map_err(|fault| fault.to_string())?
                .map_err(|reason| format!("{reason}. Nothing has changed").into())
        };
        on_thread(rehearse).await?;
        let (_turn, _slot) = (self.turn_to_restore(&file).await, self.upload_slot().await);
        let upload = self.upload_all(&file, reporter(progress)).await?;
        progress.send_replace(RestoreProgress { phase: "loading".into(), bytes: None });
        upload.commit(Kind::RestoreModule, payload.to_bytes(), basis).await
    }
}
