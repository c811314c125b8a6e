//! The host's interface `crypto`, as the canonical ABI flattens it. It is declared by hand because wit-bindgen would name the interface
//! in every module, and then every module would need feature level 4. The linker drops the imports that a module doesn't call.

use super::{Argon2Error, Argon2Params, Curve, Hash, RsaPadding, Verdict};

#[link(wasm_import_module = "raftlet:machine/crypto@0.1.0")]
unsafe extern "C" {
    #[link_name = "digest"]
    fn raw_digest(hash: u32, data: *const u8, data_bytes: usize, result: *mut List);
    #[link_name = "hmac"]
    fn raw_hmac(hash: u32, key: *const u8, key_bytes: usize, data: *const u8, data_bytes: usize, result: *mut List);
    #[link_name = "argon2id"]
    fn raw_argon2id(
        password: *const u8,
        password_bytes: usize,
        salt: *const u8,
        salt_bytes: usize,
        memory_kib: u32,
        passes: u32,
        lanes: u32,
        output_bytes: u32,
        result: *mut List,
    );
    #[link_name = "verify-rsa"]
    fn raw_verify_rsa(
        hash: u32,
        is_pss: u32,
        salt_bytes: u32,
        modulus: *const u8,
        modulus_bytes: usize,
        exponent: *const u8,
        exponent_bytes: usize,
        message: *const u8,
        message_bytes: usize,
        signature: *const u8,
        signature_bytes: usize,
    ) -> u32;
    #[link_name = "verify-ecdsa"]
    fn raw_verify_ecdsa(
        curve: u32,
        hash: u32,
        key: *const u8,
        key_bytes: usize,
        message: *const u8,
        message_bytes: usize,
        signature: *const u8,
        signature_bytes: usize,
    ) -> u32;
    #[link_name = "verify-ed25519"]
    fn raw_verify_ed25519(
        key: *const u8,
        key_bytes: usize,
        message: *const u8,
        message_bytes: usize,
        signature: *const u8,
        signature_bytes: usize,
    ) -> u32;
}

/// Where the host writes a `list<u8>` that it returns.
#[repr(C)]
struct List {
    first: *mut u8,
    bytes: usize,
}

/// # Safety
/// `call` passes the pointer to an import that returns a `list<u8>` which is not empty.
unsafe fn returned(call: impl FnOnce(*mut List)) -> Vec<u8> {
    let mut list = List { first: std::ptr::null_mut(), bytes: 0 };
    call(&mut list);
    // SAFETY: the host has filled a block of exactly this size from the module's own allocator.
    unsafe { Vec::from_raw_parts(list.first, list.bytes, list.bytes) }
}

fn verdict(discriminant: u32) -> Verdict {
    match discriminant {
        0 => Verdict::Valid,
        1 => Verdict::Invalid,
        _ => Verdict::InvalidKey,
    }
}

pub fn digest(hash: Hash, data: &[u8]) -> Vec<u8> {
    // SAFETY: the host only reads the slice, and a digest is not empty.
    unsafe { returned(|result| raw_digest(hash as u32, data.as_ptr(), data.len(), result)) }
}

pub fn hmac(hash: Hash, key: &[u8], data: &[u8]) -> Vec<u8> {
    // SAFETY: the host only reads the slices, and a tag is not empty.
    unsafe { returned(|result| raw_hmac(hash as u32, key.as_ptr(), key.len(), data.as_ptr(), data.len(), result)) }
}

pub fn argon2id(password: &[u8], salt: &[u8], params: Argon2Params) -> Result<Vec<u8>, Argon2Error> {
    params.check(password.len(), salt.len())?;
    let Argon2Params { memory_kib, passes, lanes, output_bytes } = params;
    // SAFETY: the host only reads the slices, and returns at least 4 bytes.
    Ok(unsafe {
        returned(|result| {
            raw_argon2id(
                password.as_ptr(),
                password.len(),
                salt.as_ptr(),
                salt.len(),
                memory_kib,
                passes,
                lanes,
                output_bytes,
                result,
            );
        })
    })
}

pub fn verify_rsa(
    hash: Hash,
    padding: RsaPadding,
    modulus: &[u8],
    exponent: &[u8],
    message: &[u8],
    signature: &[u8],
) -> Verdict {
    let (is_pss, salt_bytes) = match padding {
        RsaPadding::Pkcs1v15 => (0, 0),
        RsaPadding::Pss { salt_bytes } => (1, salt_bytes),
    };
    // SAFETY: the host only reads the slices.
    verdict(unsafe {
        raw_verify_rsa(
            hash as u32,
            is_pss,
            salt_bytes,
            modulus.as_ptr(),
            modulus.len(),
            exponent.as_ptr(),
            exponent.len(),
            message.as_ptr(),
            message.len(),
            signature.as_ptr(),
            signature.len(),
        )
    })
}

pub fn verify_ecdsa(curve: Curve, hash: Hash, key: &[u8], message: &[u8], signature: &[u8]) -> Verdict {
    // SAFETY: the host only reads the slices.
    verdict(unsafe {
        raw_verify_ecdsa(
            curve as u32,
            hash as u32,
            key.as_ptr(),
            key.len(),
            message.as_ptr(),
            message.len(),
            signature.as_ptr(),
            signature.len(),
        )
    })
}

pub fn verify_ed25519(key: &[u8], message: &[u8], signature: &[u8]) -> Verdict {
    // SAFETY: the host only reads the slices.
    verdict(unsafe {
        raw_verify_ed25519(
            key.as_ptr(),
            key.len(),
            message.as_ptr(),
            message.len(),
            signature.as_ptr(),
            signature.len(),
        )
    })
}
