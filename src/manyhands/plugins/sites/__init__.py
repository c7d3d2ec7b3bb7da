"""Sites that keep their own data, and connect outwards to one server.

The server gives orders, and a site answers each exactly once. An order says from which state the site must go on, so
either side can be restarted at any time.

- both sides: `messages`, `checks`, `comparison`, `experiments`, `options`, `scores`
- `at_server/`: `backend`, `server` (the strategy), `hub` (the connections), `replies`
- `at_site/`: `joining`, `site` (the connection and the job), `site_worker` (the orders), `site_node`, `site_folder`
- what carries the messages: `transport`; the built-in one is `websocket`, with `invitations`

It may import all plug-ins but `inference`, and no other cluster.
"""
