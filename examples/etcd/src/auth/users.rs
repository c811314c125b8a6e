//! The `Auth` service: users, roles and permissions.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use prost::Message as _;
use raftlet_machine::guest::{Context, KeyRange, Level, Store, StoreView, log};

use super::{Caller, ROOT, load_role, load_user, password, token};
use crate::call::{Call, Response};
use crate::errors::{self, Failure};
use crate::keys::{PAGE_BYTES, View};
use crate::proto::pb::{self, PermissionType};
use crate::write::Kv;

const PAGE: u32 = 10_000;

pub const ADD: &str = "/etcdserverpb.Auth/UserAdd";
pub const CHANGE: &str = "/etcdserverpb.Auth/UserChangePassword";

type Plain = Result<pb::PlainResponse, Failure>;

/// The auth revision, which increases with each change to users or roles. It is 1 in an empty store.
pub fn revision(store: &StoreView) -> u64 {
    store.get(b"s").map_or(1, |state| u64::from_le_bytes(state[..8].try_into().expect("eight bytes")))
}

/// Increments the auth revision, at least to `floor`.
pub fn raise_revision(store: &mut Store, floor: u64) {
    let mut state = store.get(b"s").unwrap_or_else(|| vec![0; 8]);
    state[..8].copy_from_slice(&floor.max(revision(store) + 1).to_le_bytes());
    store.set(b"s", &state);
}

pub fn names(store: &StoreView, table: u8) -> Vec<String> {
    let (mut names, mut range) = (Vec::new(), KeyRange::prefix(&[table]));
    loop {
        let page = store.scan(&range, PAGE, PAGE_BYTES);
        let Some(last) = page.last() else { return names };
        range = range.after(&last.key);
        names.extend(page.iter().map(|entry| String::from_utf8_lossy(&entry.key[1..]).into_owned()));
    }
}

/// All users and roles of an instance that has authentication enabled.
pub fn export(store: &StoreView) -> pb::ImportAuth {
    let users = names(store, b'u').iter().filter_map(|name| load_user(store, name)).collect();
    let roles = names(store, b'r').iter().filter_map(|name| load_role(store, name)).collect();
    pb::ImportAuth { enabled: true, revision: revision(store), users, roles }
}

impl Kv<'_> {
    pub(crate) fn auth_enable(&mut self) -> Plain {
        self.caller.ensure_admin()?;
        if !self.meta.auth {
            let root = load_user(self.store, ROOT).ok_or(errors::ROOT_USER_MISSING)?;
            if !root.roles.iter().any(|role| role == ROOT) {
                return Err(errors::ROOT_ROLE_MISSING);
            }
            self.enable_auth(revision(self.store));
        }
        Ok(self.plain())
    }

    fn enable_auth(&mut self, revision: u64) {
        self.meta.auth = true;
        let secret = token::secret(self.ctx, self.store);
        self.store.set(b"s", &[&revision.to_le_bytes()[..], &secret].concat());
        token::log_key_source(self.ctx);
    }

    /// Replaces all users and roles with the imported ones.
    pub(crate) fn replace_users(&mut self, auth: pb::ImportAuth) {
        for table in [b"u", b"r"] {
            self.store.delete_range(&KeyRange::prefix(table));
        }
        for user in auth.users {
            self.store.set(&[b"u", &*user.name].concat(), &user.encode_to_vec());
        }
        for role in auth.roles {
            self.store.set(&[b"r", &*role.name].concat(), &role.encode_to_vec());
        }
        self.meta.auth = false;
        self.store.set(b"s", &auth.revision.to_le_bytes());
        if auth.enabled {
            self.enable_auth(auth.revision);
        }
    }

    pub(crate) fn auth_disable(&mut self) -> Plain {
        self.caller.ensure_admin()?;
        if self.meta.auth {
            self.meta.auth = false;
            return self.finish_auth_change();
        }
        Ok(self.plain())
    }

    /// Completes each call that changes users or roles.
    fn finish_auth_change(&mut self) -> Plain {
        raise_revision(self.store, 0);
        Ok(self.plain())
    }

    fn save_user(&mut self, user: &pb::User) -> Plain {
        self.store.set(&[b"u", &*user.name].concat(), &user.encode_to_vec());
        self.finish_auth_change()
    }

    fn save_role(&mut self, role: &pb::Role) -> Plain {
        self.store.set(&[b"r", &*role.name].concat(), &role.encode_to_vec());
        self.finish_auth_change()
    }

    /// `hook_hash` is the hash from the pre-replication hook, or empty if no hook ran.
    fn hashed(&self, password: &str, hook_hash: &str) -> Vec<u8> {
        if hook_hash.is_empty() {
            password::hash_logged(self.ctx, password)
        } else {
            STANDARD.decode(hook_hash).unwrap_or_default()
        }
    }

    pub(crate) fn user_add(&mut self, request: pb::AuthUserAddRequest) -> Plain {
        self.caller.ensure_admin()?;
        if request.name.is_empty() {
            return Err(errors::USER_EMPTY);
        }
        if load_user(self.store, &request.name).is_some() {
            return Err(errors::USER_EXISTS);
        }
        let has_password = !request.options.as_ref().is_some_and(|options| options.no_password);
        let password = if has_password { self.hashed(&request.password, &request.hashed_password) } else { Vec::new() };
        self.save_user(&pb::User { name: request.name.into(), password, roles: Vec::new(), options: request.options })
    }

    pub(crate) fn user_delete(&mut self, request: &pb::AuthUserDeleteRequest) -> Plain {
        self.caller.ensure_admin()?;
        if self.meta.auth && request.name == ROOT {
            return Err(errors::INVALID_MANAGEMENT);
        }
        if !self.store.delete(&[b"u", request.name.as_bytes()].concat()) {
            return Err(errors::USER_NOT_FOUND);
        }
        self.finish_auth_change()
    }

    pub(crate) fn user_change_password(&mut self, request: &pb::AuthUserChangePasswordRequest) -> Plain {
        self.caller.ensure_admin()?;
        let mut user = load_user(self.store, &request.name).ok_or(errors::USER_NOT_FOUND)?;
        if !user.options.as_ref().is_some_and(|options| options.no_password) {
            user.password = self.hashed(&request.password, &request.hashed_password);
        }
        self.save_user(&user)
    }

    pub(crate) fn user_grant_role(&mut self, request: pb::AuthUserGrantRoleRequest) -> Plain {
        self.caller.ensure_admin()?;
        let mut user = load_user(self.store, &request.user).ok_or(errors::USER_NOT_FOUND)?;
        if request.role != ROOT && load_role(self.store, &request.role).is_none() {
            return Err(errors::ROLE_NOT_FOUND);
        }
        let Err(at) = user.roles.binary_search(&request.role) else { return Ok(self.plain()) };
        user.roles.insert(at, request.role);
        self.save_user(&user)
    }

    pub(crate) fn user_revoke_role(&mut self, request: &pb::AuthUserRevokeRoleRequest) -> Plain {
        self.caller.ensure_admin()?;
        if self.meta.auth && request.name == ROOT && request.role == ROOT {
            return Err(errors::INVALID_MANAGEMENT);
        }
        let mut user = load_user(self.store, &request.name).ok_or(errors::USER_NOT_FOUND)?;
        let Ok(at) = user.roles.binary_search(&request.role) else { return Err(errors::ROLE_NOT_GRANTED) };
        user.roles.remove(at);
        self.save_user(&user)
    }

    pub(crate) fn role_add(&mut self, request: pb::AuthRoleAddRequest) -> Plain {
        self.caller.ensure_admin()?;
        if request.name.is_empty() {
            return Err(errors::ROLE_EMPTY);
        }
        if load_role(self.store, &request.name).is_some() {
            return Err(errors::ROLE_EXISTS);
        }
        self.save_role(&pb::Role { name: request.name.into(), key_permission: Vec::new() })
    }

    pub(crate) fn role_delete(&mut self, request: &pb::AuthRoleDeleteRequest) -> Plain {
        self.caller.ensure_admin()?;
        if self.meta.auth && request.role == ROOT {
            return Err(errors::INVALID_MANAGEMENT);
        }
        if !self.store.delete(&[b"r", request.role.as_bytes()].concat()) {
            return Err(errors::ROLE_NOT_FOUND);
        }
        for name in names(self.store, b'u') {
            let mut user = load_user(self.store, &name).expect("it is listed");
            if let Ok(at) = user.roles.binary_search(&request.role) {
                user.roles.remove(at);
                self.store.set(&[b"u", &*user.name].concat(), &user.encode_to_vec());
            }
        }
        self.finish_auth_change()
    }

    pub(crate) fn role_grant_permission(&mut self, request: pb::AuthRoleGrantPermissionRequest) -> Plain {
        self.caller.ensure_admin()?;
        let new = request.perm.ok_or(errors::PERMISSION_NOT_GIVEN)?;
        if new.key.is_empty() || !new.range_end.is_empty() && new.range_end != [0] && new.key >= new.range_end {
            return Err(errors::INVALID_MANAGEMENT);
        }
        let mut role = load_role(self.store, &request.name).ok_or(errors::ROLE_NOT_FOUND)?;
        let permissions = &mut role.key_permission;
        let at = permissions.partition_point(|one| one.key < new.key);
        match permissions.get_mut(at).filter(|one| one.key == new.key && one.range_end == new.range_end) {
            Some(one) => one.perm_type = new.perm_type,
            None => {
                permissions.push(new);
                permissions.sort_by(|a, b| a.key.cmp(&b.key));
            }
        }
        self.save_role(&role)
    }

    pub(crate) fn role_revoke_permission(&mut self, request: &pb::AuthRoleRevokePermissionRequest) -> Plain {
        self.caller.ensure_admin()?;
        let mut role = load_role(self.store, &request.role).ok_or(errors::ROLE_NOT_FOUND)?;
        let count = role.key_permission.len();
        role.key_permission.retain(|one| one.key != request.key || one.range_end != request.range_end);
        if role.key_permission.len() == count {
            return Err(errors::PERMISSION_NOT_GRANTED);
        }
        self.save_role(&role)
    }
}

/// The field that etcd has for it, too.
fn hash(ctx: &Context, password: &mut String) -> String {
    STANDARD.encode(password::hash(ctx, &std::mem::take(password)))
}

impl View<'_> {
    /// The pre-replication hook: replaces a command's password with its hash.
    pub fn prepared(&self, call: &Call) -> Result<Response, Failure> {
        // Nobody else is worth the time.
        self.caller.ensure_admin()?;
        if call.method == CHANGE {
            let mut request: pb::AuthUserChangePasswordRequest = call.message()?;
            request.hashed_password = hash(self.ctx, &mut request.password);
            return Ok(request.into());
        }
        let mut request: pb::AuthUserAddRequest = call.message()?;
        request.hashed_password = hash(self.ctx, &mut request.password);
        Ok(request.into())
    }

    pub fn authenticate(&self, request: &pb::AuthenticateRequest) -> Result<pb::AuthenticateResponse, Failure> {
        if !self.meta.auth {
            return Err(errors::AUTH_NOT_ENABLED);
        }
        let user = load_user(self.store, &request.name);
        if user.as_ref().is_some_and(|user| user.options.as_ref().is_some_and(|options| options.no_password)) {
            return Err(errors::NO_PASSWORD);
        }
        let stored = user.map(|user| user.password).unwrap_or_default();
        let is_valid = password::verify(self.ctx, &stored, &request.password);
        let token = is_valid.then(|| token::grant(self.ctx, self.store, &request.name)).flatten();
        let Some(token) = token else {
            log(Level::Warn, &format!("authentication failed for the user {:?}", request.name));
            return Err(errors::AUTH_FAILED);
        };
        Ok(pb::AuthenticateResponse { header: self.header(), token })
    }

    pub fn auth_status(&self) -> Result<pb::AuthStatusResponse, Failure> {
        self.caller.ensure_valid_token()?;
        let (enabled, auth_revision) = (self.meta.auth, revision(self.store));
        Ok(pb::AuthStatusResponse { header: self.header(), enabled, auth_revision })
    }

    /// Any user may read their own record.
    pub fn user_get(&self, request: &pb::AuthUserGetRequest) -> Result<pb::AuthUserGetResponse, Failure> {
        self.caller.ensure_valid_token()?;
        if self.caller.name() != request.name {
            self.caller.ensure_admin()?;
        }
        let user = load_user(self.store, &request.name).ok_or(errors::USER_NOT_FOUND)?;
        Ok(pb::AuthUserGetResponse { header: self.header(), roles: user.roles })
    }

    pub fn user_list(&self) -> Result<pb::AuthUserListResponse, Failure> {
        self.caller.ensure_admin()?;
        Ok(pb::AuthUserListResponse { header: self.header(), users: names(self.store, b'u') })
    }

    /// Any user may read their own roles.
    pub fn role_get(&self, request: &pb::AuthRoleGetRequest) -> Result<pb::AuthRoleGetResponse, Failure> {
        if !matches!(self.caller, Caller::User { user: Some(user), .. } if user.roles.contains(&request.role)) {
            self.caller.ensure_admin()?;
        }
        let role = load_role(self.store, &request.role).ok_or(errors::ROLE_NOT_FOUND)?;
        let all = pb::Permission { perm_type: PermissionType::Readwrite.into(), key: Vec::new(), range_end: vec![0] };
        let perm = if request.role == ROOT { vec![all] } else { role.key_permission };
        Ok(pb::AuthRoleGetResponse { header: self.header(), perm })
    }

    pub fn role_list(&self) -> Result<pb::AuthRoleListResponse, Failure> {
        self.caller.ensure_admin()?;
        Ok(pb::AuthRoleListResponse { header: self.header(), roles: names(self.store, b'r') })
    }
}
