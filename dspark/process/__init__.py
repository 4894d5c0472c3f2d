"""What any process of dspark needs, whatever its role: its log, its memory, its keys, and the health of its device."""
