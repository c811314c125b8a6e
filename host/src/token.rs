//! `raftlet token`: creates, lists and revokes access tokens.

use std::path::PathBuf;

use anyhow::Context as _;
use clap::{Args, Subcommand};
use raftlet_admin::Token;
use raftlet_program::{Access, Caller};

use super::admin_client::AdminArgs;
use super::block_on;
use super::hints::Name;
use super::output::{eprint_line, print_line, print_lines, table, time};

#[derive(Subcommand, Debug)]
pub enum TokenCommand {
    Create(CreateArgs),
    /// List the tokens of a cluster, without their secrets
    List(ListArgs),
    /// Revoke a token on all nodes
    Revoke(RevokeArgs),
}

/// Create an access token and print it, or grant access to a client certificate
///
/// The cluster stores only a hash of the token, so it can't be shown again.
#[derive(Args, Debug)]
#[command(
    after_help = "Example:\n  raftlet token create --name ci --role write --path /kv/ci/\n  curl -H \"Authorization: Bearer $TOKEN\" https://HOST:8080/kv/ci/1\n  raftlet token create --name ann --role write --group staff --group refunds\n  raftlet token create --name team-a --role write --path /team-a --certificate-name app --certificate-issuer team-a-ca.pem"
)]
pub struct CreateArgs {
    /// Name of the token. Modules see it as the caller's name
    #[arg(long)]
    pub name: String,
    /// Role of the token: `read` allows GET and HEAD, `write` allows all requests to modules, and `admin` also allows
    /// the admin API
    #[arg(long, value_parser = ["read", "write", "admin"])]
    pub role: String,
    /// Add the caller to a group, which modules can use for authorization. Can be repeated
    #[arg(long = "group", value_name = "NAME")]
    pub groups: Vec<String>,
    /// Restrict the token to this path and everything below it. With a trailing slash, the path itself is excluded
    #[arg(long, value_name = "PATH", default_value = "/")]
    pub path: String,
    /// Authenticate the caller by this client certificate (PEM) instead of a token
    #[arg(long, value_name = "FILE")]
    pub certificate: Option<PathBuf>,
    /// Authenticate the caller by this name in a client certificate that was issued by the nodes' --client-ca. `*` accepts
    /// every certificate of --certificate-issuer, and modules see the certificate's name as the caller's
    #[arg(long, value_name = "NAME", conflicts_with = "certificate")]
    pub certificate_name: Option<String>,
    /// Accept --certificate-name only from this CA (PEM) or one of its intermediate CAs
    #[arg(long, value_name = "FILE", requires = "certificate_name", conflicts_with = "certificate")]
    pub certificate_issuer: Option<PathBuf>,
    /// Accept --certificate-name from every CA in --client-ca, even if there are several
    #[arg(long, requires = "certificate_name", conflicts_with_all = ["certificate", "certificate_issuer"])]
    pub any_issuer: bool,
    #[command(flatten)]
    pub node: AdminArgs,
}

#[derive(Args, Debug)]
#[command(after_help = "Example:\n  raftlet token list")]
pub struct ListArgs {
    /// Print the tokens as a JSON array
    #[arg(long)]
    pub json: bool,
    #[command(flatten)]
    pub node: AdminArgs,
}

#[derive(Args, Debug)]
#[command(after_help = "Example:\n  raftlet token revoke ci")]
pub struct RevokeArgs {
    /// Name of the token, as shown by `raftlet token list`
    pub name: String,
    #[command(flatten)]
    pub node: AdminArgs,
}

impl TokenCommand {
    pub fn run(self) -> anyhow::Result<()> {
        match self {
            TokenCommand::Create(args) => create(&args),
            TokenCommand::List(ListArgs { json, node }) => {
                let tokens = &block_on(node.call(async |admin| admin.tokens().await))?;
                if json {
                    print_line(serde_json::json!(tokens))
                } else {
                    print_lines(token_table(tokens));
                    advice(tokens)
                        .into_iter()
                        .chain(issuer_advice(tokens))
                        .chain(any_name_advice(tokens))
                        .for_each(eprint_line);
                }
                Ok(())
            }
            TokenCommand::Revoke(RevokeArgs { name, node }) => {
                block_on(node.call_on(Name::Token(&name), async |admin| admin.revoke_token(&name).await))?;
                print_line(format_args!("token {name} has been revoked"));
                Ok(())
            }
        }
    }
}

fn create(args: &CreateArgs) -> anyhow::Result<()> {
    let CreateArgs { name, role, groups, path, certificate, certificate_name, certificate_issuer, any_issuer, node } =
        args;
    let read = |file: &PathBuf| std::fs::read(file).with_context(|| format!("can't read {}", file.display()));
    let certificate = certificate.as_ref().or(certificate_issuer.as_ref()).map(read).transpose()?.unwrap_or_default();

    let access = Access::from_name(role).context("--role must be read, write or admin")?;
    let caller = Caller::new(name, access, path)?.in_groups(groups.iter().cloned().collect())?;
    let issuer = certificate_issuer.as_ref().map(|_| "body").or(any_issuer.then_some("any")).map(Into::into);
    let response =
        block_on(node.call(async |admin| {
            admin.create_token(caller, certificate_name.clone(), issuer, certificate.into()).await
        }))?;
    if let Some(note) = response.note {
        eprint_line(format_args!("note: {note}"));
    }
    if response.all {
        eprint_line(
            "note: below feature level 3 this token administers the whole cluster; --path is enforced after `raftlet \
             cluster upgrade`",
        );
    }
    match response.token {
        Some(token) => {
            print_line(token);
            eprint_line("note: save this token now; it can't be shown again");
        }
        None => print_line(format_args!("{name} can now authenticate with its client certificate")),
    }
    Ok(())
}

fn token_table(tokens: &[Token]) -> String {
    let row = |token: &Token| {
        let Token { name, role, groups, path, prefix, created_ms, used_ms, .. } = token.clone();
        let groups = if groups.is_empty() { "-".into() } else { Vec::from_iter(groups).join(",") };
        [
            name,
            role,
            groups,
            path + if prefix { "*" } else { "" },
            time(created_ms),
            used_ms.map_or_else(|| "-".into(), time),
        ]
    };
    table(["name", "role", "groups", "path", "created", "last used"], tokens.iter().map(row))
}

/// A note about prefix tokens, if there are any.
fn advice(tokens: &[Token]) -> Option<String> {
    let path = &tokens.iter().find(|token| token.prefix)?.path;
    Some(format!(
        "note: a path marked with * is from an older release and matches as a string prefix: {path} also gives access \
         to {path}0. To fix that, revoke the token and create it again"
    ))
}

/// Names the tokens that accept their certificate name from several CAs, if the node knows of any.
fn issuer_advice(tokens: &[Token]) -> Option<String> {
    let names = names_with(tokens, |token| token.trusts_several_cas)?;
    Some(format!(
        "warning: every CA in --client-ca can issue certificates for these tokens: {names}. To restrict one to a single CA, revoke it and \
         create it again with --certificate-issuer"
    ))
}

fn any_name_advice(tokens: &[Token]) -> Option<String> {
    let names = names_with(tokens, |token| token.any_certificate_name)?;
    Some(format!("note: these tokens accept every certificate of their CA: {names}"))
}

/// The names of the tokens that have this flag, if there are any.
fn names_with(tokens: &[Token], flag: fn(&&Token) -> bool) -> Option<String> {
    let mut names: Vec<&str> = tokens.iter().filter(flag).map(|token| &*token.name).collect();
    names.sort_unstable();
    (!names.is_empty()).then(|| names.join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn older_tokens_are_marked() {
        let token = |path: &str, prefix: bool| Token { path: path.into(), prefix, ..Token::default() };
        let mut staff = token("/kv/", false);
        staff.groups = ["refunds".into(), "staff".into()].into();
        let new = [token("/team-1", false), staff];
        assert!(token_table(&new).contains(" refunds,staff "), "{}", token_table(&new));
        assert!(token_table(&new).contains("/team-1 ") && advice(&new).is_none());
        let old = [token("/", false), token("/team-1", true)];
        assert!(token_table(&old).contains("/team-1* "), "{}", token_table(&old));
        assert!(advice(&old).is_some_and(|advice| advice.contains("/team-10")));
    }
}
