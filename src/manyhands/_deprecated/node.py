"""Old members of `Node`."""

from manyhands._deprecated.members import OldMembers

node = OldMembers("nodes.node.Node")
node.renamed(claim="next_shared_step", conductors="coordinators")
node.hidden(use="mean_started", travelling="_pending")
