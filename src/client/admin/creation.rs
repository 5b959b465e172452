//! The calls that create objects. They take precedence over those of `TypedCalls`, and send complete templates, because a
//! service of 0.5.0 or earlier would fill the gaps from its slot's `defaults`.

use super::Session;
use cryptoki_sys::{CKO_PRIVATE_KEY, CKO_PUBLIC_KEY, CKO_SECRET_KEY};
use strongroom_base::error::{Error, Result};
use strongroom_model::mechanism::{Mechanism, Params};
use strongroom_model::object::Template;
use strongroom_model::object::defaults::{apply_wrapping_pair_defaults, complete_template};
use strongroom_model::object::template::{CallerRole, Origin};
use strongroom_model::token::Handle;

impl Session {
    fn complete(
        &self,
        origin: Origin,
        class: Option<u64>,
        key_type: Option<u64>,
        template: Template,
    ) -> Template {
        let Some(connection) = self.connection() else { return template };
        let caller = if connection.has_login() { CallerRole::User } else { CallerRole::Public };
        complete_template(origin, class, key_type, caller, template)
    }

    /// See `Calls::create`.
    pub fn create(
        &self,
        objects: impl Into<Vec<Template>>,
        absent: impl Into<Vec<Template>>,
    ) -> Result<Option<Vec<Handle>>> {
        let complete = |template| self.complete(Origin::Created, None, None, template);
        self.0.create(objects.into().into_iter().map(complete).collect(), absent.into())
    }

    /// See `Calls::generate_key`.
    pub fn generate_key(&self, mechanism: &'static Mechanism, template: Template) -> Result<Handle> {
        let key_type = mechanism.generated_key_type();
        self.0.generate_key(
            mechanism,
            self.complete(Origin::Generated, Some(CKO_SECRET_KEY), key_type, template),
        )
    }

    /// See `Calls::generate_key_pair`.
    pub fn generate_key_pair(
        &self,
        mechanism: &'static Mechanism,
        public: Template,
        private: Template,
    ) -> Result<(Handle, Handle)> {
        let complete = |class, template| {
            self.complete(Origin::Generated, Some(class), mechanism.generated_key_type(), template)
        };
        let private = complete(CKO_PRIVATE_KEY, apply_wrapping_pair_defaults(&public, private));
        self.0.generate_key_pair(mechanism, complete(CKO_PUBLIC_KEY, public), private)
    }

    /// See `Calls::unwrap_key`.
    pub fn unwrap_key(
        &self,
        mechanism: &'static Mechanism,
        params: Params,
        unwrapping: Handle,
        wrapped: impl Into<Vec<u8>>,
        template: Template,
        absent: impl Into<Vec<Template>>,
    ) -> Result<Option<Handle>> {
        let (wrapped, absent) = (wrapped.into(), absent.into());
        let unwrap = |template| {
            self.0.unwrap_key(
                mechanism,
                params.clone(),
                unwrapping,
                wrapped.clone(),
                template,
                absent.clone(),
            )
        };
        let complete = self.complete(Origin::Unwrapped, None, None, template.clone());
        if complete == template {
            return unwrap(template);
        }
        // The key's CKA_UNWRAP_TEMPLATE, which this protocol cannot read, may contradict a default.
        match unwrap(complete) {
            Err(error) if error == Error::TemplateInconsistent => {
                unwrap(template).map_err(|again| if again == error { error } else { again })
            }
            result => result,
        }
    }
}
