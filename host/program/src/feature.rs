//! Everything that depends on the cluster's feature level, by name. Code asks for a [`Feature`] and never compares levels itself.
//!
//! The level is part of the replicated state. A binary works at every level up to its own, so an old node and a new one write the same
//! formats and compute the same results until an operator runs `raftlet cluster upgrade`.

/// A format or a replicated behaviour that older releases don't have. Level N came with release 0.N.0.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Feature {
    /// Modules can have host names, and can be public.
    HostNames,
    /// A batch whose commands all belong to one module isn't split and archived again.
    WholeBatches,

    /// The digest chain is extended with the digest of a module's result, instead of the result itself.
    ResultDigests,
    /// Each module has a key that is derived from the cluster's secret and from the entry that created the module.
    ModuleKeys,
    /// The limit `store_bytes_max`.
    StoreQuotas,
    /// A single module can be restored from a backup.
    ModuleRestore,
    /// The host sets `raftlet-before`, `raftlet-again`, `raftlet-groups` and `raftlet-session`, and no client can.
    HostHeaders,
    /// The path of an operator's token also applies on the admin port, and tokens have groups.
    TenantTokens,
    /// Modules count the depth of their calls, so results are the same on all processors.
    CountedStack,

    /// Modules may import the interface `crypto`.
    HostCryptography,
    /// A token for a certificate name can require an issuer.
    CertificateIssuers,
    /// Every node removes tokens and sessions from requests, so all compute the same idempotency fingerprint.
    CredentialsRemoved,
    /// Idempotency records that may contain credentials are encrypted.
    SealedResponses,
    /// The limits of a removed module apply to the next module at its path.
    RetainedLimits,
    /// Every node reads snapshots whose header is larger than 1 MiB.
    LargeSnapshotHeaders,
    /// Restoring a module replaces its key, which ends its login sessions.
    RestoreRekeys,
    /// The entry that removes a module bounds its command number, so a new module doesn't wait for the removed one.
    NumberBounds,
    /// 64 uploads can be in progress at once, instead of 8.
    ManyUploads,
    /// A command that runs out of fuel in a batch is run again alone.
    FuelRetry,
    /// Operators can set the limits of a module's idempotency table, and anonymous callers have their own share of it.
    IdempotencyLimits,
    /// An idempotency key of a certain form belongs to a client session, whose responses the client acknowledges.
    ClientSessions,
    /// Each module has its own digest chain, so the divergence check doesn't wait for the slowest module.
    ModuleDigests,
    /// Modules can update their indexes after a deployment, restore or upgrade, and reject requests until they have.
    Maintenance,
    /// A migration has the time and random numbers of its own, stays within the store's quota, and is never resumed under another schema.
    StrictMigrations,
    /// Operators can change a module's data.
    DataChanges,
    /// A snapshot stores identical code once, and large modules in files of their own.
    SnapshotParts,
    /// Modules are told that they were created or restored, and a restore raises their command numbers by the clock.
    Lifecycle,
    /// A module's backup can have any size.
    LargeRestores,
    /// Modules may import the interface `sql`.
    Sql,
    /// Bounds on the writes, responses, headers and cursors that the host keeps for a module.
    HostBounds,
    /// A node that is low on memory stops the growth of all stores.
    MemoryAlarm,
}

impl Feature {
    /// The lowest feature level that has it.
    pub const fn level(self) -> u32 {
        use Feature::*;
        match self {
            HostNames | WholeBatches => 2,
            ResultDigests | ModuleKeys | StoreQuotas | ModuleRestore | HostHeaders | TenantTokens | CountedStack => 3,
            HostCryptography | CertificateIssuers | CredentialsRemoved | SealedResponses | RetainedLimits
            | LargeSnapshotHeaders | RestoreRekeys | NumberBounds | ManyUploads | FuelRetry | IdempotencyLimits
            | ClientSessions | ModuleDigests | Maintenance | StrictMigrations | DataChanges | SnapshotParts
            | Lifecycle | LargeRestores | Sql => 4,
            HostBounds | MemoryAlarm => 5,
        }
    }

    /// Whether a cluster at this feature level has it.
    pub const fn is_enabled_at(self, level: u32) -> bool {
        self.level() <= level
    }
}
