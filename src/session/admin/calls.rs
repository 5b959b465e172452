//! Implements the typed administration calls on a token in this process. They are documented in
//! `strongroom_client::admin`.

use super::{LocalSession, describe_hosts};
use crate::operation::generate_token_iv;
use crate::{KeyToWrap, NewKeyRequest};
use strongroom_base::error::{Error, Result};
use strongroom_crypto::Secret;
use strongroom_model::approval::{Approver, ApproverKey};
use strongroom_model::key_change::KeyChange;
use strongroom_model::mechanism::{Mechanism, Params};
use strongroom_model::object::{AttributeType, Template, Value};
use strongroom_model::rotation::{RotationMode, RotationOutcome};
use strongroom_model::second_factor::SecondFactorStatus;
use strongroom_model::token::{
    AttributeResults, Enrolment, Handle, HostsInfo, ObjectPage, Role, RotatedKey, SlotSettings, TokenDetails,
    UserListing,
};
use strongroom_model::{Id, Purpose};
use strongroom_protocol::admin::calls::{Calls, read_default_user_record};
use strongroom_protocol::admin::rotation::decide_and_rotate;

/// A result reports each template attribute as empty, because clients up to 0.6.0 can decode no other.
fn clear_templates(values: &mut AttributeResults) {
    for value in values.iter_mut().flatten() {
        if let Value::Template(template) = value {
            template.clear();
        }
    }
}

impl Calls for LocalSession {
    fn handle(&self) -> Result<u64> {
        self.session()
    }

    fn info(&self) -> Result<TokenDetails> {
        self.token()?.info()
    }

    fn rules(&self) -> Result<SlotSettings> {
        LocalSession::slot_settings(self)
    }

    fn hosts(&self) -> Result<HostsInfo> {
        describe_hosts(self.token()?)
    }

    fn unconfirmed_members(&self) -> Result<Option<Vec<String>>> {
        self.current_login()?.ok_or(Error::UserNotLoggedIn)?;
        self.token()?.unconfirmed_members()
    }

    fn enrolment(&self, certificate: Vec<u8>) -> Result<Option<Enrolment>> {
        self.token()?.enrolment_of_caller(&certificate).map(Some)
    }

    fn user(&self, name: String) -> Result<Option<UserListing>> {
        LocalSession::user(self, &name)
    }

    fn default_user(&self, role: Role) -> Result<Option<String>> {
        LocalSession::default_user(self, role)
    }

    fn default_user_record(&self, role: Role) -> Result<Option<UserListing>> {
        read_default_user_record(self, role)
    }

    fn has_other_users(&self, name: String, role: Role) -> Result<bool> {
        Ok(self.permitted_users()?.iter().any(|user| user.role == role && user.name != name))
    }

    fn logged_in(&self) -> Result<Option<UserListing>> {
        Ok(self.current_login()?.map(|login| UserListing { name: login.name.clone(), role: login.role }))
    }

    fn second_factor(&self, name: String) -> Result<Option<SecondFactorStatus>> {
        let user = self.visible_user(&name)?;
        Ok(user.map(|user| SecondFactorStatus { user: user.id, key: user.second_factor }))
    }

    fn login(&self, role: Role, name: String, password: Secret) -> Result<()> {
        self.library.login_with_role(self.session()?, role, &name, &password)
    }

    fn confirm(&self, password: Secret) -> Result<()> {
        LocalSession::confirm_password(self, &password)
    }

    fn logout(&self) -> Result<()> {
        self.library.logout(self.session()?)
    }

    fn find(&self, template: Template) -> Result<Vec<Handle>> {
        let search = || self.run_with_access(|token, access| token.find(access, &template));
        self.token()?.search_with_catch_up(&template, search, Vec::is_empty)
    }

    fn padded_labels(&self, name: String) -> Result<Option<Vec<Vec<u8>>>> {
        // For a longer name, the caller examines all labels instead.
        const MAX_LENGTH: usize = 4096;
        let find = || self.run_with_access(|token, access| token.find_padded_labels(access, name.as_bytes()));
        (name.len() <= MAX_LENGTH).then(find).transpose()
    }

    fn attributes(&self, object: Handle, kinds: Vec<AttributeType>) -> Result<AttributeResults> {
        let mut values =
            self.run_with_access(|token, access| token.attributes_for_command(access, object, &kinds))?;
        clear_templates(&mut values);
        Ok(values)
    }

    fn page(
        &self,
        template: Template,
        kinds: Vec<AttributeType>,
        after: Id,
        most: usize,
    ) -> Result<ObjectPage> {
        let list = || {
            self.run_with_access(|token, access| {
                token.list_objects(access, &template, &kinds, after, most.min(self.page_size))
            })
        };
        let is_miss = |page: &ObjectPage| after == Id::NONE && page.rows.is_empty();
        let mut page = self.token()?.search_with_catch_up(&template, list, is_miss)?;
        page.rows.iter_mut().for_each(clear_templates);
        Ok(page)
    }

    fn modify(&self, object: Handle, changes: Template) -> Result<()> {
        self.run_with_access(|token, access| token.modify(access, object, changes))
    }

    fn create(&self, objects: Vec<Template>, absent: Vec<Template>) -> Result<Option<Vec<Handle>>> {
        self.create_unless_exists(&absent, || self.library.create_objects(self.session()?, objects))
    }

    fn destroy(&self, objects: Vec<Handle>) -> Result<()> {
        self.run_with_access(|token, access| token.destroy_all(access, &objects))
    }

    fn generate_key(&self, mechanism: &'static Mechanism, template: Template) -> Result<Handle> {
        self.library.generate_key(self.session()?, mechanism, Params::None, template)
    }

    fn generate_key_pair(
        &self,
        mechanism: &'static Mechanism,
        public: Template,
        private: Template,
    ) -> Result<(Handle, Handle)> {
        self.library.generate_key_pair(self.session()?, mechanism, Params::None, public, private)
    }

    fn wrap_key(
        &self,
        mechanism: &'static Mechanism,
        params: Params,
        wrapping: Handle,
        key: Handle,
    ) -> Result<Vec<u8>> {
        let session = self.session()?;
        if self.run_with_access(|token, _| generate_token_iv(token, &mut params.clone()))?.is_some() {
            return Err(Error::MechanismParamInvalid
                .because("this call cannot return an IV that the token generates"));
        }
        self.collect_output(|output| {
            self.library
                .wrap_key(
                    session,
                    KeyToWrap { mechanism, wrapping_key: wrapping, key },
                    params.clone(),
                    output,
                )
                .map(drop)
        })
    }

    fn unwrap_key(
        &self,
        mechanism: &'static Mechanism,
        params: Params,
        unwrapping: Handle,
        wrapped: Vec<u8>,
        template: Template,
        absent: Vec<Template>,
    ) -> Result<Option<Handle>> {
        self.create_unless_exists(&absent, || {
            self.library.unwrap_key(
                self.session()?,
                NewKeyRequest { mechanism, params, template },
                unwrapping,
                &wrapped,
            )
        })
    }

    fn share(&self, key: Handle, names: Vec<String>) -> Result<()> {
        self.run_with_access(|token, access| token.share(access, key, &names))
    }

    fn unshare(&self, key: Handle, names: Vec<String>) -> Result<()> {
        self.run_with_access(|token, access| token.unshare(access, key, &names))
    }

    fn transfer(&self, key: Handle, to: String) -> Result<()> {
        self.run_with_access(|token, access| token.transfer(access, key, &to))
    }

    fn change_key(&self, key: Handle, expected: Template, change: KeyChange) -> Result<()> {
        self.run_with_access(|token, access| token.change_key(access, key, &expected, change))
    }

    fn approvers(&self) -> Result<Vec<Approver>> {
        Ok(self.token()?.registry()?.approvers)
    }

    fn set_key_approvers(&self, key: Handle, needs: usize, approvers: Vec<ApproverKey>) -> Result<()> {
        self.run_with_access(|token, access| token.set_key_approvers(access, key, needs, approvers))
    }

    fn trust(&self, key: Id, trusted: bool) -> Result<()> {
        self.run_with_access(|token, access| token.set_key_trust(access, key, trusted))
    }

    fn public_keys_of(&self, key: Handle) -> Result<Vec<Handle>> {
        self.run_with_access(|token, access| token.public_key_handles(access, key))
    }

    fn versions(&self, key: Handle) -> Result<Vec<Handle>> {
        self.run_with_access(|token, access| token.key_version_handles(access, key))
    }

    fn affected_versions(&self, key: Handle) -> Result<Vec<Handle>> {
        self.run_with_access(|token, access| token.affected_versions(access, key))
    }

    fn change_one_version(&self) -> Result<()> {
        self.run_with_access(|token, access| {
            token.limit_changes_to_one_version(access.session);
            Ok(())
        })
    }

    fn change_all_versions(&self) -> Result<()> {
        self.run_with_access(|token, access| {
            token.apply_changes_to_all_versions(access.session);
            Ok(())
        })
    }

    fn predecessor(&self, key: Handle) -> Result<Option<Handle>> {
        self.run_with_access(|token, access| token.find_predecessor(access, key))
    }

    fn successor(&self, key: Handle) -> Result<Option<Handle>> {
        self.run_with_access(|token, access| token.find_pending_successor(access, key))
    }

    fn is_certified(&self, key: Handle) -> Result<bool> {
        self.run_with_access(|token, access| token.has_certificate(access, key))
    }

    fn checks_certificate_dates(&self) -> Result<()> {
        self.token().map(drop)
    }

    fn rotate_key(&self, key: Handle, mode: RotationMode) -> Result<RotationOutcome> {
        decide_and_rotate(self, key, mode)
    }

    fn rotate(&self, key: Handle) -> Result<RotatedKey> {
        self.run_with_access(|token, access| token.rotate(access, key))
    }

    fn rotate_routinely(&self, key: Handle) -> Result<RotatedKey> {
        self.run_with_access(|token, access| token.rotate_routinely(access, key))
    }

    fn prepare_rotation(&self, key: Handle) -> Result<RotatedKey> {
        self.run_with_access(|token, access| token.prepare_rotation(access, key))
    }

    fn finish_rotation(&self, key: Handle) -> Result<RotatedKey> {
        self.run_with_access(|token, access| token.finish_rotation(access, key))
    }

    fn start(
        &self,
        purpose: Purpose,
        mechanism: &'static Mechanism,
        params: Params,
        key: Option<Handle>,
    ) -> Result<Option<Vec<u8>>> {
        LocalSession::start_operation(self, purpose, mechanism, params, key)
    }

    fn one_shot(&self, purpose: Purpose, data: Vec<u8>) -> Result<Vec<u8>> {
        let session = self.session()?;
        self.collect_output(|output| self.library.run_single_part(session, purpose, &data, output))
    }

    fn update(&self, purpose: Purpose, part: Vec<u8>) -> Result<Vec<u8>> {
        LocalSession::update_operation(self, purpose, &part)
    }

    fn check(&self, part: Vec<u8>, is_tag: bool) -> Result<()> {
        self.library.authenticate_part(self.session()?, &part, is_tag)
    }

    fn end(&self, purpose: Purpose) -> Result<Vec<u8>> {
        let session = self.session()?;
        self.collect_output(|output| self.library.finish(session, purpose, output))
    }

    fn verify_whole(&self, data: Vec<u8>, signature: Vec<u8>) -> Result<()> {
        self.library.verify(self.session()?, &data, &signature)
    }

    fn verify_update(&self, part: Vec<u8>) -> Result<()> {
        self.library.verify_update(self.session()?, Purpose::Verify, &part)
    }

    fn verify_end(&self, signature: Vec<u8>) -> Result<()> {
        self.library.verify_final(self.session()?, &signature)
    }

    fn is_own(&self, object: Handle) -> Result<bool> {
        self.run_with_access(|token, access| token.is_created_by_caller(access, object))
    }
}
