//! Checks that a component's exports have the types of the contract. Compilation would find a mismatch too, but minutes
//! later and with a less helpful message.

use wit_parser::decoding::{DecodedWasm, decode};
use wit_parser::{Function, Resolve, Type, TypeDefKind, WorldId, WorldItem, WorldKey};

use super::error::ModuleError;
use super::inspect::REQUIRED_EXPORTS;

const CONTRACT: &str = include_str!("../machine.wit");

/// Rejects a component whose exports match neither world. A component that can't be decoded is left for the compiler to
/// reject.
pub(super) fn check_types(component: &[u8]) -> Result<(), ModuleError> {
    let Ok(DecodedWasm::Component(own, world)) = decode(component) else { return Ok(()) };
    let mut contract = Resolve { all_features: true, ..Resolve::default() };
    let package = contract.push_str("machine.wit", CONTRACT).expect("the contract is valid");
    let mismatch = |name: &str| {
        let wanted = contract.select_world(&[package], Some(name)).expect("it has this world");
        REQUIRED_EXPORTS.into_iter().find_map(|export| {
            let (actual, expected) = (signature(&own, world, export)?, signature(&contract, wanted, export)?);
            (actual != expected).then(|| format!("{export} is {actual}, but the contract requires {expected}"))
        })
    };
    // JavaScript modules implement the world `typed`.
    match mismatch("state-machine").filter(|_| mismatch("typed").is_some()) {
        Some(reason) => Err(ModuleError::Types(reason)),
        None => Ok(()),
    }
}

fn signature(of: &Resolve, world: WorldId, export: &str) -> Option<String> {
    let WorldItem::Function(Function { params, result, .. }) =
        of.worlds[world].exports.get(&WorldKey::Name(export.into()))?
    else {
        return None;
    };
    let params: Vec<String> = params.iter().map(|param| shape(of, &param.ty)).collect();
    let result = result.as_ref().map_or_else(String::new, |result| format!(" -> {}", shape(of, result)));
    Some(format!("func({}){result}", params.join(", ")))
}

/// Formats a type structurally, without record names, which don't matter to the canonical ABI.
fn shape(of: &Resolve, ty: &Type) -> String {
    let Type::Id(id) = ty else { return format!("{ty:?}").to_lowercase() };
    let one = |ty: &Type| shape(of, ty);
    let maybe = |ty: &Option<Type>| ty.as_ref().map_or_else(|| "_".into(), one);
    match &of.types[*id].kind {
        TypeDefKind::Type(ty) => one(ty),
        TypeDefKind::List(ty) => format!("list<{}>", one(ty)),
        TypeDefKind::Option(ty) => format!("option<{}>", one(ty)),
        TypeDefKind::Result(result) => format!("result<{}, {}>", maybe(&result.ok), maybe(&result.err)),
        TypeDefKind::Tuple(tuple) => format!("tuple<{}>", tuple.types.iter().map(one).collect::<Vec<_>>().join(", ")),
        TypeDefKind::Record(record) => {
            let fields = record.fields.iter().map(|field| format!("{}: {}", field.name, one(&field.ty)));
            format!("{{{}}}", fields.collect::<Vec<_>>().join(", "))
        }
        other => other.as_str().into(),
    }
}
