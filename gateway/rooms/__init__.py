"""A member's part in rooms: grants, joining and leaving, and transient signals. ``sync`` streams the rooms."""
