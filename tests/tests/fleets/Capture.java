import io.debezium.engine.DebeziumEngine;
import io.debezium.engine.format.Json;
import java.util.Properties;

/** Runs Debezium with the arguments as its settings, and prints each event on a line. */
class Capture {
    public static void main(String[] settings) {
        var properties = new Properties();
        properties.put("database.password", System.getenv("PGPASSWORD"));
        for (var setting : settings) {
            var parts = setting.split("=", 2);
            properties.put(parts[0], parts[1]);
        }
        DebeziumEngine.create(Json.class).using(properties).notifying(event -> System.out.println(event.value())).build().run();
        System.exit(1);
    }
}
