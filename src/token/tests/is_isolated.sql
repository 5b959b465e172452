-- Whether the record with this id can be damaged without failing a read of a record that controls access.
SELECT bucket NOT IN (368, 670, 884) -- the approvers, the marks and the format marker, which may be absent
    AND NOT EXISTS (
        SELECT 1 FROM records AS other
        -- A key's restrictions share the start of its id.
        WHERE other.bucket = target.bucket AND substr(other.id, 1, 12) <> substr(target.id, 1, 12)
            -- A user's logout counter has the inverted id.
            OR other.kind = 2 AND 4095 - other.bucket = target.bucket
    )
FROM records AS target WHERE id = ?
