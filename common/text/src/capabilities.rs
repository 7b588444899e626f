//! What a model's chat template supports.

use crate::ModelText;

impl ModelText {
    /// Whether the model has a usable chat template. Any template can be given tools, if need be as text.
    pub fn can_chat(&self) -> bool {
        self.template.is_ok()
    }

    /// Whether the template writes calls in a form that no parser here reads. The model then gets its tools as text.
    pub fn has_unreadable_calls(&self) -> bool {
        self.template.as_ref().is_ok_and(|template| template.has_unreadable_calls)
    }

    /// Whether answers may have reasoning.
    pub fn can_reason(&self) -> bool {
        let template = self.template.as_ref();
        template.is_ok_and(|template| template.reasoning.is_some() || template.channels().is_some())
    }
}
