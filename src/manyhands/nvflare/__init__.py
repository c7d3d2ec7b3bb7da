"""Sites over NVFlare, for institutions that already trust it with their connections and identities.

NVFlare only replaces the transport of `manyhands.plugins.sites`. `job` writes an ordinary job without any code, which
names the two components in `server` and `site`.

It may import `plugins` and the layers below that.
"""
