"""The web console (console.md): a program on `KeyClient` that acts with the credentials of whoever is logged in.

`server` runs `app`, which wraps each handler of `pages/` in the checks of `security` and `sessions`. A handler gets a
`page.Page` and renders a template from `templates/`. Only `keycluster console` imports this package, because its
dependencies are an extra. The exception is `policy_risks`, which has none.
"""
