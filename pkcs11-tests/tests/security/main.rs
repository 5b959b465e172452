//! Tests of authentication, access control, key protection and the audit log.

mod access_model;
mod approved_only;
mod attacks;
mod audit_log;
mod auditor;
mod closed_keys;
mod concurrent_logins;
mod core_dumps;
mod covered_acts;
mod flows;
mod hidden_records;
mod incident_response;
mod key_sharing;
mod key_validity;
mod lockout;
mod namesakes;
mod nonces;
mod padding_timing;
mod password_reset;
mod permissions;
mod revocation;
mod secure_deletion;
mod short_keys;
mod trusted_keys;
mod two_person_model;
mod unusual_names;

pkcs11_tests::isolate_modules!();
