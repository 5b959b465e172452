//! What a forked child keeps through C_Initialize, so that it can resume its parent's login after a password change.

use strongroom_base::error::Result;
use strongroom_crypto::aes::GcmKey;
use strongroom_crypto::hash::Hmac;
use strongroom_crypto::{Secret, random};
use strongroom_protocol::native::Request;

/// Each key encrypts one message.
const NONCE: [u8; 12] = [0; 12];
const TAG_LENGTH: usize = 16;

/// What a program gave to C_Login or C_LoginUser.
#[derive(Clone, Copy)]
pub(crate) struct PresentedPin<'a> {
    name: &'a [u8],
    pin: &'a [u8],
}

impl<'a> PresentedPin<'a> {
    pub(crate) fn of(login: &Request<'a>) -> Option<PresentedPin<'a>> {
        let read = |position: usize| match login.words.get(position..) {
            Some(&[address, length @ 1..=u64::MAX, ..]) => login.memory.iter().find_map(|region| {
                region.content?.get(address.checked_sub(region.address)? as usize..)?.get(..length as usize)
            }),
            _ => Some(&[][..]),
        };
        Some(PresentedPin { pin: read(2).filter(|pin| !pin.is_empty())?, name: read(4)? })
    }

    fn derive_key(self, salt: &[u8]) -> Result<GcmKey> {
        GcmKey::new(&Secret::from(&Hmac::sha256(salt, &[self.pin])[..]))
    }
}

/// The secret that restores a user's login, encrypted under the PIN that made it.
#[derive(Clone)]
pub(crate) struct SealedLogin {
    salt: [u8; 32],
    ciphertext: Vec<u8>,
    /// The version of the password. Services before 0.6.0 do not report it.
    pub(crate) password_version: Option<u64>,
    /// The secret itself, if the PIN came from the slot's password file.
    pub(crate) without_pin: Option<Vec<u8>>,
}

impl SealedLogin {
    pub(crate) fn new(
        presented: PresentedPin<'_>,
        secret: &[u8],
        password_version: Option<u64>,
    ) -> Result<SealedLogin> {
        let mut salt = [0; 32];
        random::fill(&mut salt)?;
        let mut ciphertext = vec![0; secret.len() + TAG_LENGTH];
        presented.derive_key(&salt)?.seal(&NONCE, presented.name, TAG_LENGTH, secret, &mut ciphertext)?;
        Ok(SealedLogin { salt, ciphertext, password_version, without_pin: None })
    }

    pub(crate) fn open(&self, presented: Option<PresentedPin<'_>>) -> Option<Vec<u8>> {
        let Some(presented) = presented else { return self.without_pin.clone() };
        let mut secret = vec![0; self.ciphertext.len() - TAG_LENGTH];
        let key = presented.derive_key(&self.salt).ok()?;
        key.open(&NONCE, presented.name, TAG_LENGTH, &self.ciphertext, &mut secret).ok()?;
        Some(secret)
    }
}
